// File uploads, which continue while the user visits other pages.

import { withRetries } from "./api.js";
import { bytes, count, visible } from "./format.js";
import { s3, sendXml, text, xml } from "./s3.js";
import { button, h, inBackground, meter, name, toast } from "./ui.js";

const PART_BYTES = 8 << 20;
const PARTS_MAX = 10_000;
/** Leaves some of the browser's six connections per host for other requests. */
const PARTS_IN_FLIGHT = 3;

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

const uploadAll = (bucket, files) => inBackground((task) => uploadFiles(bucket, files, task));

async function uploadFiles(bucket, files, { signal, show }) {
  const total = files.reduce((sum, { file }) => sum + file.size, 0);
  let [doneFiles, doneBytes] = [0, 0];
  try {
    for (const { key, file } of files) {
      const onProgress = (sent) =>
        show(
          name(key),
          meter(doneBytes + sent, total, `${bytes(doneBytes + sent)} of ${bytes(total)}`),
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
    return `Uploaded ${count(doneFiles, "file")}`;
  } catch (error) {
    const done = `Uploaded ${doneFiles} of ${count(files.length, "file")}`;
    throw new Error(`${done}. Stopped at ${visible(files[doneFiles].key)}: ${error.message}`);
  }
}

const putWithRetries = (object, options) => withRetries(() => s3("PUT", object, options));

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
