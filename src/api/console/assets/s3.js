// Requests to the S3 API, through the same-origin gateway at /v1/s3.

import { ROOT, path, request, requestError, withQuery, withRenewal } from "./api.js";

export function s3Url({ bucket, key, version }, query) {
  const resource = key != null ? path`${bucket}/${key}` : bucket ? path`${bucket}` : "";
  return withQuery(`${ROOT}/v1/s3/${resource}`, { ...query, versionId: version });
}

/** Sends a request and returns the completed XMLHttpRequest. `fetch` has no upload progress. */
export const s3 = (method, resource, options) => withRenewal(() => send(method, resource, options));

function send(method, resource, { query, body, headers, onProgress, signal } = {}) {
  return new Promise((resolve, reject) => {
    signal?.throwIfAborted();
    const xhr = new XMLHttpRequest();
    xhr.open(method, s3Url(resource, query));
    const all = { "Atoll-Csrf": "1", "Cache-Control": method === "HEAD" && "no-cache", ...headers };
    for (const [name, value] of Object.entries(all)) if (value) xhr.setRequestHeader(name, value);
    xhr.upload.onprogress = (event) => onProgress?.(event.loaded);
    xhr.onerror = () => reject(requestError(0));
    xhr.onabort = () => reject(signal?.reason ?? requestError(0));
    xhr.onload = () => {
      // Copies and completions can report an error after sending status 200.
      // Parsing a body that is not XML would make Chromium log a CSP violation.
      const isXml = xhr.responseText.trimStart().startsWith("<");
      const error = isXml ? xhr.responseXML?.querySelector("Error:root") : null;
      if (xhr.status < 400 && !error) return resolve(xhr);
      const isProblem = xhr.getResponseHeader("Content-Type")?.includes("json") && xhr.responseText;
      const detail = isProblem ? JSON.parse(xhr.responseText).detail : text(error, "Message");
      reject(requestError(xhr.status, detail));
    };
    signal?.addEventListener("abort", () => xhr.abort());
    xhr.send(body);
  });
}

export async function getXml(resource, query) {
  try {
    return (await s3("GET", resource, { query })).responseXML;
  } catch (error) {
    // XMLHttpRequest reports a blocked redirect as a network failure. `request` explains it.
    if (error.status === 0 && resource.bucket) await request("HEAD", path`s3/${resource.bucket}`);
    throw error;
  }
}
export const text = (element, selector) => element?.querySelector(selector)?.textContent ?? "";
export const all = (element, selector) => [...(element?.querySelectorAll(selector) ?? [])];

/** Reads a key from a listing that was requested with `encoding-type=url`. */
export const decodedKey = (element, selector) =>
  decodeURIComponent(text(element, selector).replaceAll("+", " "));

/** Returns one page of a listing: directories with a `prefix`, then objects with a `key`. */
export async function listObjects(bucket, query, cursor) {
  const page = await getXml(
    { bucket },
    { "list-type": 2, "encoding-type": "url", "continuation-token": cursor, ...query },
  );
  if (!page) throw new Error(`The listing of ${bucket} is not valid XML.`);
  const entries = [
    ...all(page, "CommonPrefixes").map((entry) => ({ prefix: decodedKey(entry, "Prefix") })),
    ...all(page, "Contents").map((entry) => ({
      key: decodedKey(entry, "Key"),
      size: Number(text(entry, "Size")),
      modified: Date.parse(text(entry, "LastModified")),
      etag: text(entry, "ETag"),
    })),
  ];
  return { entries, next: text(page, "NextContinuationToken") };
}

const documentForXml = document.implementation.createDocument(null, "");

/** Creates an XML element. Falsy children are omitted. */
export function xml(name, ...children) {
  const element = documentForXml.createElementNS("http://s3.amazonaws.com/doc/2006-03-01/", name);
  element.append(...children.flat().filter(Boolean));
  return element;
}

export const sendXml = (method, resource, query, root, headers) =>
  s3(method, resource, {
    query,
    body: new XMLSerializer().serializeToString(root),
    headers: { "Content-Type": "application/xml", ...headers },
  });
