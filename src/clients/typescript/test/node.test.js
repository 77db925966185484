// Tests of the behavior that is specific to JavaScript. ATOLL_ENDPOINT lists the endpoints of a
// cluster.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import test from "node:test";
import { inspect } from "node:util";

import { Client, OutcomeUnknown, Write } from "atoll-client";

import { parseJson, stringifyJson } from "../dist/encoding.js";

const client = new Client(process.env.ATOLL_ENDPOINT, { timeoutMs: 60_000 });
const store = client.namespace("javascript");

async function collect(items) {
  const results = [];
  for await (const item of items) results.push(item);
  return results;
}

test("JSON keeps large integers, and leaves strings and floats alone", () => {
  const text = String.raw`{"__proto__":-9007199254740993,"a":[9007199254740991,0.12345678901234568,"\"12345678901234567890\\"]}`;
  assert.equal(stringifyJson(parseJson(text)), text);
  assert.equal(typeof parseJson(text).a[0], "number");
  assert.equal(stringifyJson({ a: undefined, b: new Date(0) }), '{"b":"1970-01-01T00:00:00.000Z"}');
  for (const value of [NaN, { a: -Infinity }, [undefined], () => {}, undefined]) {
    assert.throws(() => stringifyJson(value), TypeError);
  }
});

// redis/node-redis#994 and upstash/redis-js#497 rounded counters and fields.
test("large numbers are exact", async () => {
  await store.write(Write.increment("large", Number.MAX_SAFE_INTEGER));
  assert.equal((await store.write(Write.increment("large", 2))).value, 2n ** 53n + 1n);
  assert.throws(() => Write.increment("large", 2 ** 53), RangeError);
  const id = 10769150350006150715113082367n;
  await store.write(Write.setFields("large", { id }));
  const { values } = await store.write(Write.incrementFields("large", { id: 1 }));
  assert.equal(values.get("id"), id + 1n);
  assert.deepEqual(await collect(store.fields("large")), [["id", id + 1n]]);
  for (const score of [1e20, 1e300, 5e-324]) {
    await store.write(Write.setScores("large", { a: score }));
    assert.equal((await store.score("large", "a")).value, score);
    assert.equal(
      (await collect(store.scores("large", { min: score, max: Infinity })))[0].score,
      score,
    );
  }
});

test("names of built-in properties are ordinary names", async () => {
  const amounts = new Map(["__proto__", "constructor", "toJSON"].map((name) => [name, 1]));
  for (const write of [Write.incrementFields, Write.incrementScores]) {
    assert.deepEqual((await store.write(write("__proto__", amounts))).values, amounts);
  }
  assert.deepEqual(await collect(store.fields("__proto__")), [...amounts]);
});

test("members that a URL cannot address are available to readMany", async () => {
  await store.write(Write.addMembers("dots", [".", ".."]));
  await assert.rejects(store.contains("dots", ".."), TypeError);
  const [found] = await store.readMany([{ type: "set", key: "dots", member: ".." }]);
  assert.equal(found.value, true);
});

test("text keeps its byte order mark, and a buffer keeps its offset", async () => {
  await store.write(Write.put("bom", "\ufeffa"));
  const [register] = await store.readMany([{ type: "register", key: "bom" }]);
  assert.deepEqual([register.text(), (await store.get("bom")).text()], ["\ufeffa", "\ufeffa"]);
  await store.write(Write.put("slice", Buffer.from("abc").subarray(1)));
  assert.equal((await store.get("slice")).text(), "bc");
});

test("a signal stops a waiting watch", async () => {
  const cancellation = new AbortController();
  const events = store.watch({ start: new Date(), prefix: "idle", signal: cancellation.signal });
  await events.next();
  setTimeout(() => cancellation.abort(), 50);
  await assert.rejects(collect(events), { name: "AbortError" });
});

test("a canceled write has an unknown outcome only if it was sent", async () => {
  const cancellation = new AbortController();
  const server = createServer((request, response) => {
    if (request.method === "POST") return cancellation.abort();
    response.setHeader("atoll-region", "slow").end();
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  const slow = new Client(`http://127.0.0.1:${server.address().port}`).namespace("a");
  const write = () => slow.write(Write.increment("a"), { signal: cancellation.signal });
  await assert.rejects(write(), OutcomeUnknown);
  await assert.rejects(write(), { name: "AbortError" });
  server.close();
});

test("logs and errors do not reveal credentials", async () => {
  const secretive = new Client(process.env.ATOLL_ENDPOINT, { credentials: "id.se\0cret" });
  const namespace = secretive.withSession().namespace("a");
  const error = await namespace.get("a").catch((error) => error);
  assert(error instanceof TypeError);
  assert.doesNotMatch(inspect([secretive, namespace, error], { depth: null }), /id\.se/);
});
