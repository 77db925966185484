"""The console's object browser, previews and sharing settings, in Chromium."""

import gzip
import json
import os
import re
import urllib.error
import urllib.request
import zipfile
from concurrent.futures import ThreadPoolExecutor

import boto3
from playwright.sync_api import expect

from cluster import REGIONS
from harness import MIB, case, check
from cases.console import AWKWARD_NAMES, Console, start_with_keys

BUCKET = "files"
PDF = b"""%PDF-1.4
1 0 obj <</Type/Catalog/Pages 2 0 R>> endobj
2 0 obj <</Type/Pages/Kids[3 0 R]/Count 1>> endobj
3 0 obj <</Type/Page/Parent 2 0 R/MediaBox[0 0 200 200]/Contents 4 0 R>> endobj
4 0 obj <</Length 18>> stream
50 50 100 100 re f
endstream endobj
trailer <</Root 1 0 R>>
%%EOF"""
RECORD_VIDEO = """async () => {
  const canvas = document.createElement("canvas");
  const timer = setInterval(() => canvas.getContext("2d").fillRect(0, 0, 99, 99), 30);
  const recorder = new MediaRecorder(canvas.captureStream());
  recorder.onstart = () => setTimeout(() => recorder.stop(), 1000);
  recorder.start();
  const { data } = await new Promise((resolve) => (recorder.ondataavailable = resolve));
  clearInterval(timer);
  return [...new Uint8Array(await data.arrayBuffer())];
}"""


def put_all(s3, objects):
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda key: s3.put_object(Bucket=BUCKET, Key=key, Body=objects[key]), objects))


def keys(s3):
    return set(s3.get_paginator("list_objects_v2").paginate(Bucket=BUCKET).search("Contents[].Key"))


def select(console, *names):
    for name in names:
        console.page.get_by_label(f"Select {name}", exact=True).check()


def download(console, button):
    with console.page.expect_download(timeout=120_000) as started:
        console.click(button)
    with zipfile.ZipFile(started.value.path()) as archive:
        return {name: archive.read(name) for name in archive.namelist()}


def sorting_and_deletion(console, s3):
    # Deleting a directory must not affect its neighbors: minio/minio#12823 and Atheos/Atheos#168.
    many = {f"wp/{number:04}": b"x" * number for number in range(1005)}
    kept = {"wp", "wp-admin/a", "a\nb", "padded", "x/wp/a"}
    put_all(s3, many | dict.fromkeys([*kept, "a\rb", " padded ", "..", "/a", "\x01", *AWKWARD_NAMES], b"1"))
    console.open("overview")
    console.shows(re.compile(r"Objects\s*1,019.* in 1 bucket"))
    console.shows(re.compile(r"Failure tolerance\s*0 nodes.*Capacity.* free"))
    console.open("buckets", bucket=BUCKET, prefix="wp/")
    for link, first in ("Size", "1004"), ("Next page", "0904"), ("Size", "0000"):
        console.click(link, "link")
        console.shows(first, console.page.locator("td").first)
    select(console, "all on this page")
    console.shows("100 selected")
    console.open("buckets", bucket=BUCKET)
    select(console, "wp/")
    check(download(console, "Download as ZIP") == many, "the archive of a large directory is wrong")
    select(console, "a\\u000db", "..", "/", "\\u0001", *AWKWARD_NAMES)
    console.page.locator("[aria-label='Select  padded ']").check()
    console.audit("selection")
    console.submit("Delete", confirmation=BUCKET)
    console.shows("Deleted 1,014 objects")
    check(keys(s3) == kept, f"the wrong objects remain: {keys(s3) ^ kept}")


def archives(console, s3):
    # Directory downloads were empty or incomplete in minio/object-browser#1153 and #3263.
    plain = {name: name.encode() for name in AWKWARD_NAMES} | {"big": os.urandom(9 * MIB), "empty/": b"", "a/b": b"1"}
    put_all(s3, {f"zip/{name}": data for name, data in (plain | {"": b"", "a": b"2", "../up": b"3", "/root": b"4"}).items()})
    packed = gzip.compress(b"text")
    s3.put_object(Bucket=BUCKET, Key="zip/packed", Body=packed, ContentEncoding="gzip")
    console.open("buckets", bucket=BUCKET, prefix="zip/")
    console.shows("packed")
    found = download(console, "Download directory")
    expected = plain | {"a_": b"2", ".._/up": b"3", "_/root": b"4", "packed": packed}
    check(found == expected, f"the archive is wrong: {list(found)}")
    select(console, "a")
    put_all(s3, {"zip/a": b"longer"})
    console.click("Download as ZIP")
    console.shows("Nothing was saved. Cannot download zip/a: it was overwritten")

    deny = {"Effect": "Deny", "Principal": "*", "Action": ["s3:GetObject", "s3:DeleteObject"], "Resource": f"arn:aws:s3:::{BUCKET}/zip/big"}
    s3.put_bucket_policy(Bucket=BUCKET, Policy=json.dumps({"Version": "2012-10-17", "Statement": [deny]}))
    console.open("buckets", bucket=BUCKET)
    select(console, "zip/")
    console.click("Download as ZIP")
    console.shows("Nothing was saved. Cannot download zip/big")
    console.submit("Delete", confirmation="zip/")
    console.shows("Deleted 11 objects. Could not delete 1, including zip/big")
    console.errors = [error for error in console.errors if not re.search("status of (403|412)", error)]
    console.page.reload()


def previews(console, s3):
    page = console.page
    put_all(s3, {"clip.webm": bytes(page.evaluate(RECORD_VIDEO)), "paper.pdf": PDF})
    console.open("buckets", bucket=BUCKET, key="clip.webm")
    expect(page.locator("video")).to_have_js_property("videoWidth", 300)
    console.audit("video")
    attack = b"<html><script>localStorage.attacked = 1</script><h1>markup</h1>"
    for key, content_type in ("a.pdf", "text/html"), ("b.pdf", "application/pdf;,text/html"), ("c.mp4", "video/mp4"):
        s3.put_object(Bucket=BUCKET, Key=key, Body=attack, ContentType=content_type)
    for key, expected in ("a.pdf", "<script>"), ("c.mp4", "cannot play"):
        console.open("buckets", bucket=BUCKET, key=key)
        console.shows(expected)
    for key in "b.pdf", "paper.pdf":
        with page.expect_event("framenavigated", lambda frame: frame.url.startswith("blob:")) as loaded:
            console.open("buckets", bucket=BUCKET, key=key)
        check(loaded.value.evaluate("() => document.contentType") == "application/pdf", f"{key} is not in the PDF viewer")
    console.audit("pdf")
    check(not page.evaluate("() => localStorage.attacked"), "a stored script ran")


def sharing(console, s3):
    origin = "https://app.example.org"

    def get(key):
        try:
            return urllib.request.urlopen(urllib.request.Request(f"{s3.meta.endpoint_url}/{BUCKET}/{key}", headers={"Origin": origin}))
        except urllib.error.HTTPError as error:
            return error

    def policy():
        return json.loads(s3.get_bucket_policy(Bucket=BUCKET)["Policy"])

    original = policy()
    console.open("buckets", bucket=BUCKET, tab="settings")
    console.submit("Allow public reads", prefix="x/", confirmation=BUCKET)
    check([get(key).status for key in ("x/wp/a", "wp", "")] == [200, 403, 403], "the wrong objects are public")
    console.submit("Add CORS rule", AllowedOrigin="https://other.example.org", seconds="600")
    check(not get("x/wp/a").headers["Access-Control-Allow-Origin"], "another origin is allowed")
    console.submit("Edit", AllowedOrigin=f"https://other.example.org, {origin}")
    check(get("x/wp/a").headers["Access-Control-Allow-Origin"] == origin, "the origin is not allowed")
    console.shows(origin)
    console.audit("settings")
    console.submit("Delete", confirmation=BUCKET)
    check(not get("x/wp/a").headers["Access-Control-Allow-Origin"], "the deleted rule applies")
    console.click("Block public access")
    console.shows("Blocked")
    check(get("x/wp/a").status == 403, "the block has no effect")
    console.submit("Unblock", confirmation=BUCKET)
    console.click("Stop public reads")
    console.shows("Allow public reads")
    check(get("x/wp/a").status == 403 and policy() == original, "the policy was not restored")


@case
def console_objects(sandbox):
    cluster = sandbox.cluster("production", regions=REGIONS[:1])
    root = start_with_keys(cluster)
    node = cluster.nodes[0]
    console = Console(sandbox, f"{node.url}/console")
    console.sign_in(root)
    console.open("access")
    console.submit("Create key", name="app", role="admin")
    key_id = console.page.get_by_role("textbox", name="Access key ID").input_value()
    secret = console.page.get_by_role("textbox", name="Secret key").input_value()
    console.audit("new-key")
    s3 = boto3.client("s3", "us-east-1", endpoint_url=node.s3.meta.endpoint_url, aws_access_key_id=key_id, aws_secret_access_key=secret)
    s3.create_bucket(Bucket=BUCKET)
    for step in sorting_and_deletion, archives, previews, sharing:
        step(console, s3)
    console.finish()
    return "sorted, archived, deleted, previewed and published objects, and saw partial failures reported"
