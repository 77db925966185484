// Previews of objects. Stored content never runs in the console's origin (decision 0146).

import { path, request } from "./api.js";
import { bytes, describeData, toBase64 } from "./format.js";
import { s3Url } from "./s3.js";
import { code, empty, h, live, muted } from "./ui.js";

/** Formats that cannot contain scripts. SVG and HTML are displayed as source text. */
const IMAGE_TYPES = ["png", "jpeg", "gif", "webp", "avif"].map((format) => `image/${format}`);
const PDF_TYPE = "application/pdf";
const IMAGE_BYTES_MAX = 8 << 20;
const PDF_BYTES_MAX = 64 << 20;
const TEXT_BYTES_MAX = 64 << 10;

/** Types for objects that were uploaded without one, as most SDKs do by default. */
const TYPES_BY_EXTENSION = new Map([
  ...IMAGE_TYPES.map((type) => [type.slice("image/".length), type]),
  ["jpg", "image/jpeg"],
  ["pdf", PDF_TYPE],
  ...["mp4", "m4v", "mov", "webm"].map((extension) => [extension, "video/*"]),
  ...["mp3", "m4a", "ogg", "wav", "flac"].map((extension) => [extension, "audio/*"]),
]);

const unavailable = (reason) => empty(reason, "Download the object to see its content.");

export function preview(object, size, contentType) {
  if (!size) return empty("This object is empty");
  let type = contentType?.split(";")[0].trim().toLowerCase();
  if (!type || type.endsWith("/octet-stream"))
    type = TYPES_BY_EXTENSION.get(object.key.split(".").at(-1).toLowerCase()) ?? "";
  const [family] = type.split("/");
  if (family === "video" || family === "audio") return player(family, object);
  if (type === PDF_TYPE) return pdf(object, size);
  const isImage = IMAGE_TYPES.includes(type) && size <= IMAGE_BYTES_MAX;
  return live(() => (isImage ? image(object, size, type) : source(object, size)));
}

async function read({ bucket, key, version }, length, signal) {
  const response = await request("GET", path`s3/${bucket}/${key}`, {
    query: { versionId: version },
    headers: { Range: `bytes=0-${length - 1}` },
    signal,
  });
  return new Uint8Array(await response.arrayBuffer());
}

/** Media elements only decode their source, and seek with range requests. */
function player(tag, object) {
  const attributes = {
    src: s3Url(object),
    controls: true,
    preload: "metadata",
    "aria-label": "Preview of the object",
    onerror: ({ target }) => target.replaceWith(unavailable("The browser cannot play this object")),
  };
  return h(".body", h(`${tag}.preview`, attributes));
}

function pdf(object, size) {
  if (!navigator.pdfViewerEnabled) return unavailable("This browser has no PDF viewer");
  if (size > PDF_BYTES_MAX) return unavailable(`This PDF is larger than ${bytes(PDF_BYTES_MAX)}`);
  const load = async () => {
    const leaving = new AbortController();
    addEventListener("hashchange", () => leaving.abort(), { once: true });
    // The fixed type sends the bytes to the browser's isolated viewer, even if they are HTML. The
    // type of the response must never be used, because a blob has the console's origin.
    const blob = new Blob([await read(object, size, leaving.signal)], { type: PDF_TYPE });
    const url = URL.createObjectURL(blob);
    leaving.signal.onabort = () => URL.revokeObjectURL(url);
    return url;
  };
  // Reusing the URL keeps the reader's position when the page is refreshed.
  let url;
  return live(async () => {
    url ??= await load();
    return h("iframe.document", { src: `${url}#navpanes=0`, title: "Preview of the object" });
  });
}

async function image(object, size, type) {
  // A data URL has an opaque origin.
  const src = `data:${type};base64,${toBase64(await read(object, size))}`;
  return h(".body", h("img.preview", { src, alt: "Preview of the object" }));
}

async function source(object, size) {
  const data = await read(object, Math.min(size, TEXT_BYTES_MAX));
  const isPrefix = size > TEXT_BYTES_MAX;
  return h(
    ".body.stack",
    code(describeData(data, { isPrefix })),
    isPrefix && muted("Download the object to see all of it."),
  );
}
