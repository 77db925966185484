// Runs the shared client scenarios in Node. The argument has the client's settings, and each line
// of the standard input is a command.

import { readFileSync } from "node:fs";
import { createInterface } from "node:readline";

import * as atoll from "atoll-client";

import { createDriver } from "./commands.js";

const settings = JSON.parse(process.argv[2]);
const execute = createDriver(atoll, settings, {
  credentials: settings.token_file && (() => readFileSync(settings.token_file, "utf8")),
  ca: settings.ca_file && readFileSync(settings.ca_file, "utf8"),
});
for await (const line of createInterface({ input: process.stdin })) {
  console.log(await execute(line));
}
