// File uploads, which continue while the user visits other pages.

import { bytes, count } from "./format.js";
import { s3, sendXml, text, xml } from "./s3.js";
import { button, h, meter, name, notify, patch, refresh, toast } from "./ui.js";

const PART_BYTES = 8 << 20;
const PARTS_MAX = 10_000;
/** Leaves some of the browser's six connections per host for other requests. */
const PARTS_IN_FLIGHT = 3;
const ATTEMPTS = 5;

/** Creates a button that opens the file picker. */
export function uploadButton(bucket, prefix) {
  const onchange = () => {
    uploadAll(
      bucket,
      [...input.files].map((file) => ({ key: prefix + file.name, file })),
    );
    input.value = "";
  };
  const input = h("input", { type: "file", multiple: true, hidden: true, onchange });
  return [input, button("Upload", () => input.click(), "primary")];
}

/** Makes `element` accept dropped files and directories. */
export function acceptDrops(element, bucket, prefix) {
  element.ondragover = element.ondragleave = (event) => {
    event.preventDefault();
    element.classList.toggle("dragging", event.type === "dragover");
  };
  element.ondrop = (event) => {
    element.ondragleave(event);
    const items = [...event.dataTransfer.items].filter(({ kind }) => kind === "file");
    Promise.all(
      items.map((item) => filesIn(item.webkitGetAsEntry() ?? item.getAsFile(), prefix)),
    ).then(
      (files) => files.flat().length && uploadAll(bucket, files.flat()),
      (error) => toast("bad", `Nothing was uploaded: ${error.message}`),
    );
  };
}

async function filesIn(entry, prefix) {
  const key = prefix + entry.name;
  if (entry instanceof File) return [{ key, file: entry }];
  if (entry.isFile) return [{ key, file: await new Promise(entry.file.bind(entry)) }];
  const [reader, files] = [entry.createReader(), []];
  for (;;) {
    // Each call returns only part of a large directory.
    const entries = await new Promise(reader.readEntries.bind(reader));
    if (!entries.length) return files.flat();
    for (const child of entries) files.push(await filesIn(child, `${key}/`));
  }
}

async function uploadAll(bucket, files) {
  const cancellation = new AbortController();
  const { signal } = cancellation;
  addEventListener("beforeunload", (event) => event.preventDefault(), { signal });
  const panel = notify(h(".notice", { "aria-live": "off" }));
  const total = files.reduce((sum, { file }) => sum + file.size, 0);
  let [doneFiles, doneBytes] = [0, 0];
  try {
    for (const { key, file } of files) {
      const onProgress = (sent) =>
        patch(
          panel,
          h(
            "",
            name(key),
            meter(doneBytes + sent, total, `${bytes(doneBytes + sent)} of ${bytes(total)}`),
          ),
          button("Cancel", () => cancellation.abort(new Error("the upload was canceled"))),
        );
      onProgress(0);
      const options = {
        headers: { "Content-Type": file.type || "application/octet-stream" },
        onProgress,
        signal,
      };
      if (file.size > PART_BYTES) await uploadParts({ bucket, key }, file, options);
      else await putWithRetries({ bucket, key }, { ...options, body: file });
      [doneFiles, doneBytes] = [doneFiles + 1, doneBytes + file.size];
    }
    toast("good", `Uploaded ${count(doneFiles, "file")}`);
  } catch (error) {
    toast("bad", [
      `Uploaded ${doneFiles} of ${count(files.length, "file")}. Stopped at `,
      name(files[doneFiles].key),
      `: ${error.message}`,
    ]);
  }
  cancellation.abort();
  panel.remove();
  refresh();
}

async function putWithRetries(object, options) {
  for (let attempt = 1; ; attempt++) {
    try {
      return await s3("PUT", object, options);
    } catch (error) {
      if (attempt === ATTEMPTS || ![0, 429, 502, 503, 504].includes(error.status)) throw error;
      await new Promise((resolve) => setTimeout(resolve, 250 * 2 ** attempt));
    }
  }
}

async function uploadParts(object, file, { headers, onProgress, signal }) {
  const created = await s3("POST", object, { query: { uploads: true }, headers });
  const query = { uploadId: text(created.responseXML, "UploadId") };
  const size = Math.max(PART_BYTES, Math.ceil(file.size / PARTS_MAX));
  const sent = Array(Math.ceil(file.size / size)).fill(0);
  const [remaining, parts] = [sent.keys(), []];
  const worker = async () => {
    for (const index of remaining) {
      const response = await putWithRetries(object, {
        query: { ...query, partNumber: index + 1 },
        body: file.slice(index * size, (index + 1) * size),
        signal,
        onProgress(loaded) {
          sent[index] = loaded;
          onProgress(sent.reduce((sum, part) => sum + part));
        },
      });
      parts[index] = xml(
        "Part",
        xml("PartNumber", index + 1),
        xml("ETag", response.getResponseHeader("ETag")),
      );
    }
  };
  try {
    await Promise.all(Array.from({ length: PARTS_IN_FLIGHT }, worker));
    await sendXml("POST", object, query, xml("CompleteMultipartUpload", parts));
  } catch (error) {
    // Report the original error even if the parts cannot be released.
    await s3("DELETE", object, { query }).catch(() => {});
    throw error;
  }
}
