// Deletes and downloads of selected objects and directories.

import { path, request, withRetries } from "./api.js";
import { bytes, count, number, visible } from "./format.js";
import { all, listObjects, s3, sendXml, text, xml } from "./s3.js";
import { button, dangerButton, dialog, h, inBackground, meter, name } from "./ui.js";
import { safeNames, zip } from "./zip.js";

const NAMES_SHOWN = 5;
/** Larger archives are streamed to a file if the browser supports that. */
const BUFFERED_BYTES_MAX = 512 << 20;
/** Small objects are requested ahead, because their download time is mostly latency. */
const PREFETCH_OBJECTS = 3;
const PREFETCH_BYTES_MAX = 1 << 20;
/** XML parsers reject or normalize these characters, which could change the key to delete. */
const UNSAFE_IN_XML = /[\p{Cc}\u2028\ufffe\uffff]/u;

/** Yields the selected objects and all objects in the selected directories, in batches. */
async function* expand(bucket, entries, signal) {
  yield entries.filter(({ key }) => key);
  for (const { prefix } of entries.filter(({ key }) => !key)) {
    let cursor;
    do {
      const page = await withRetries(() => listObjects(bucket, { prefix }, cursor));
      signal.throwIfAborted();
      yield page.entries;
      cursor = page.next;
    } while (cursor);
  }
}

const relativeName = (entry, prefix) => (entry.key ?? entry.prefix).slice(prefix.length);

export function deleteButton(bucket, prefix, entries) {
  const item = (entry) =>
    h("li", h("code", name(entry.key ?? entry.prefix)), !entry.key && " and everything in it");
  const omitted = entries.length - NAMES_SHOWN;
  return dangerButton(
    "Delete",
    (entries.length === 1 && relativeName(entries[0], prefix)) || bucket,
    "These objects are deleted in every region. A versioned bucket keeps their earlier versions.",
    () => void inBackground((task) => deleteAll(bucket, entries, task)),
    () =>
      h("ul", entries.slice(0, NAMES_SHOWN).map(item), omitted > 0 && h("li", `${omitted} more`)),
  );
}

async function deleteAll(bucket, entries, { signal, show }) {
  let deleted = 0;
  let failed = 0;
  let firstFailure;
  try {
    for await (const objects of expand(bucket, entries, signal)) {
      show(`Deleting objects: ${number(deleted)} done`);
      const failures = await deleteBatch(bucket, objects);
      deleted += objects.length - failures.length;
      failed += failures.length;
      firstFailure ??= failures[0];
    }
  } catch (error) {
    const done = count(deleted, "object");
    throw new Error(`The deletion stopped after at least ${done}: ${error.message}`);
  }
  const summary = `Deleted ${count(deleted, "object")}`;
  if (!failed) return summary;
  throw new Error(`${summary}. Could not delete ${number(failed)}, including ${firstFailure}`);
}

/** Deletes up to 1,000 objects, and returns a description of each failure. */
async function deleteBatch(bucket, objects) {
  const failures = [];
  const fail = (key, reason) => failures.push(`${visible(key)}: ${reason}`);
  const elements = [];
  for (const { key } of objects) {
    if (!UNSAFE_IN_XML.test(key)) elements.push(xml("Object", xml("Key", key)));
    else await s3("DELETE", { bucket, key }).catch((error) => fail(key, error.message));
  }
  if (!elements.length) return failures;
  const body = xml("Delete", xml("Quiet", "true"), elements);
  const { responseXML } = await sendXml("POST", { bucket }, { delete: true }, body);
  if (!responseXML?.querySelector("DeleteResult")) throw new Error("the response is incomplete");
  for (const error of all(responseXML, "Error")) fail(text(error, "Key"), text(error, "Message"));
  return failures;
}

export const downloadButton = (label, bucket, prefix, entries) =>
  button(label, () => void inBackground((task) => download(bucket, prefix, entries, task)));

async function download(bucket, prefix, entries, task) {
  const objects = [];
  for await (const batch of expand(bucket, entries, task.signal)) {
    // The empty marker of the current directory has no name in the archive.
    objects.push(...batch.filter(({ key, size }) => key !== prefix || size));
    task.show(`Listing objects: ${number(objects.length)} found`);
  }
  if (!objects.length) throw new Error("The selection contains no objects.");
  const directory = (entries.length === 1 && entries[0].prefix) || prefix;
  const fileName = `${directory.split("/").at(-2) || bucket}.zip`;
  const named = objects.map((object) => ({ ...object, name: relativeName(object, prefix) }));
  const files = safeNames(named);
  const total = files.reduce((sum, { size }) => sum + size, 0);
  const save = async (write, { signal, show }) => {
    const onProgress = (done) =>
      show(name(fileName), meter(done, total, `${bytes(done)} of ${bytes(total)}`));
    await write(zip(files, reader(bucket, files, signal, onProgress)));
    return `Downloaded ${count(files.length, "object")}`;
  };
  if (total <= BUFFERED_BYTES_MAX || !window.showSaveFilePicker)
    return save((chunks) => saveBuffered(chunks, fileName), task);
  // The file picker opens only in response to a click.
  const pick = async () => {
    const handle = await showSaveFilePicker({ suggestedName: fileName });
    const output = await handle.createWritable();
    inBackground((saving) => save((chunks) => toStream(chunks).pipeTo(output), saving));
  };
  dialog("Download as ZIP", h("p", `${count(files.length, "object")}, ${bytes(total)}`), pick);
}

/** Returns a generator function for the content of the file at an index. */
function reader(bucket, files, signal, onProgress) {
  const get = ({ key, etag }) =>
    withRetries(() => {
      signal.throwIfAborted();
      // The archive holds the stored bytes, so the browser must not decompress them.
      const query = { "response-content-encoding": "identity" };
      const headers = { "If-Match": etag };
      return request("GET", path`s3/${bucket}/${key}`, { query, headers, signal });
    });
  const prefetched = new Map();
  let done = 0;
  return async function* (index) {
    const file = files[index];
    for (const next of files.slice(index + 1, index + 1 + PREFETCH_OBJECTS)) {
      if (next.size > PREFETCH_BYTES_MAX || prefetched.has(next)) continue;
      // A request that fails here is repeated and reported when its file is written.
      const response = get(next).catch(() => null);
      prefetched.set(next, response);
    }
    try {
      const body = ((await prefetched.get(file)) ?? (await get(file))).body.getReader();
      prefetched.delete(file);
      const end = done + file.size;
      for (let read = await body.read(); !read.done; read = await body.read()) {
        done += read.value.length;
        onProgress(done);
        yield read.value;
      }
      if (done !== end) throw new Error("the response has the wrong size");
    } catch (error) {
      if (signal.aborted) throw new Error("The download was canceled. Nothing was saved.");
      const reason = error.status === 412 ? "it was overwritten. Try again." : error.message;
      throw new Error(`Nothing was saved. Cannot download ${visible(file.key)}: ${reason}`);
    }
  };
}

const toStream = (chunks, onError) =>
  new ReadableStream({
    async pull(controller) {
      const next = chunks.next();
      if (onError) next.catch(onError);
      const { done, value } = await next;
      if (done) controller.close();
      else controller.enqueue(value);
    },
  });

/** Offers the file only once it is complete. Browsers keep large blobs in temporary files. */
async function saveBuffered(chunks, fileName) {
  // `Response` replaces the error of its stream with a generic one.
  let failure = new Error(
    "The browser has no room for this archive. Use atoll object get --recursive.",
  );
  const stream = toStream(chunks, (error) => (failure = error));
  const response = new Response(stream, { headers: { "Content-Type": "application/zip" } });
  const href = URL.createObjectURL(await response.blob().catch(() => Promise.reject(failure)));
  h("a", { href, download: fileName }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
}
