"""Imports MinIO's users, and compares what MinIO and Atoll allow each of them to do."""

import datetime
import json

from cases.console import Console
from cluster import command
from harness import case, check, check_equal, request
from minio_source import ROOT, Minio, atoll, connect, destination, outcome
from playwright.sync_api import expect


def statement(effect, actions, resource, **fields):
    actions = [f"s3:{name}" for name in actions.split()]
    return {"Effect": effect, "Action": actions, "Resource": [f"arn:aws:s3:::{resource}"], **fields}


OWN_PREFIX = {"StringLike": {"s3:prefix": ["${aws:username}/*"]}}
POLICIES = {
    "home": [statement("Allow", "*", "data/${aws:username}/*"), statement("Allow", "ListBucket", "data", Condition=OWN_PREFIX)],
    "objects": [statement("Allow", "GetObject PutObject DeleteObject ListBucket GetObjectTagging", "data/*")],
    "hidden": [statement("Deny", "GetObject DeleteObject", "data/private/*")],
    "versions": [statement("Allow", "GetObjectVersion DeleteObjectVersion ListBucketVersions GetObjectVersionTagging", "*")],
    "directory": [statement("Allow", "GetObject", "data/${ldap:username}/*")],
    "private": [statement("Allow", "*", "*"), statement("Deny", "PutBucketPolicy", "*")],
    "reading": [statement("Allow", "GetObject", "*")],
}
USERS = {
    "john.doe@example.com": "home",
    "john": "readonly",
    "tempo": "writeonly",
    "admin-1": "consoleAdmin",
    "monitor": "diagnostics",
    "member": "readwrite",
    "disabled": "readwrite",
    "nobody": None,
    "former": "readonly",
    **{name: name for name in ("objects", "versions", "directory", "private")},
}
SERVICE_ACCOUNTS = {"inherits": "member", "narrowed": "john.doe@example.com", "orphan": "disabled", "off": "member", "of-root": ROOT[0]}
SECRET = "wJal.rXU/K7+MDE NG=é"
KEYS = ("john.doe@example.com/file", "private/file")


def create_accounts(sandbox, minio):
    def admin(line, *arguments):
        minio.mc("admin", *line.split(), "old", *arguments)

    for name, statements in POLICIES.items():
        admin("policy create", name, sandbox.file(name, json.dumps({"Version": "2012-10-17", "Statement": statements})))
    for user, policy in USERS.items():
        admin("user add", user, SECRET)
        if policy:
            admin("policy attach", policy, "--user", user)
    for group, user, policy in (("staff", "member", "hidden"), ("alumni", "former", "readwrite")):
        admin("group add", group, user)
        admin("policy attach", policy, "--group", group)
    expiry = f"{datetime.date.today() + datetime.timedelta(30)}T00:00:00Z"
    for account, parent in SERVICE_ACCOUNTS.items():
        options = ["--policy", sandbox.directory / "reading", "--expiry", expiry] if account == "narrowed" else []
        admin("user svcacct add", parent, "--access-key", account, "--secret-key", SECRET, *options)
    admin("group disable", "alumni")
    admin("user disable", "disabled")
    admin("user svcacct disable", "off")
    return expiry


def permissions(url, attempts=1):
    """Returns the result of each request for each account."""
    root, found = connect(url, ROOT), {}
    for account in (*USERS, *SERVICE_ACCOUNTS):
        s3 = connect(url, (account, SECRET), attempts=attempts)
        listing = outcome(s3.list_buckets)
        found[account, "buckets"] = [] if listing == 403 else [bucket["Name"] for bucket in listing["Buckets"]]
        requests = [(name, {}) for name in ("list_objects_v2", "list_object_versions", "head_bucket", "get_bucket_versioning")]
        requests += [("list_objects_v2", {"Prefix": KEYS[0]}), ("delete_bucket_policy", {}), ("put_bucket_acl", {"ACL": "private"})]
        for key in KEYS:
            version = {"Key": key, "VersionId": root.put_object(Bucket="data", Key=key)["VersionId"]}
            for name in ("get_object", "get_object_tagging", "delete_object"):
                requests += [(name, {"Key": key}), (name, version)]
            requests += [("put_object", {"Key": key}), ("create_multipart_upload", {"Key": key})]
        # Each request with an invalid key takes one second.
        for name, arguments in requests[:1] if account in ("disabled", "orphan", "off") else requests:
            result = outcome(getattr(s3, name), Bucket="data", **arguments)
            found[account, f"{name} {arguments.get('Key', '')} {list(arguments)}"] = result if isinstance(result, int) else "allowed"
    return found


def other_interfaces(sandbox, node):
    key = ("j.doe@example.com", SECRET)
    token = ".".join(key)
    atoll(node, "key", "import", key[0], "--role", "admin", stdin=SECRET)
    for line in ("key list", "bucket list"):
        command(sandbox.options.atoll, *line.split(), "--endpoint", node.url, ATOLL_KEY=token)
    issued = connect(node.s3_url, key, "sts").assume_role(RoleArn="arn:aws:iam:::role/any", RoleSessionName="test")["Credentials"]
    connect(node.s3_url, (issued["AccessKeyId"], issued["SecretAccessKey"]), aws_session_token=issued["SessionToken"]).list_buckets()
    for name, status in (("misspelled", 400), ("john", None)):
        denial = statement("Deny", "GetObject", "data/*", Principal={"AWS": f"arn:aws:iam:::user/{name}"})
        result = outcome(node.s3.put_bucket_policy, Bucket="data", Policy=json.dumps({"Statement": [denial]}))
        check(result == status if status else isinstance(result, dict), f"a policy for {name} returned {result}")
    check(outcome(connect(node.s3_url, ("john", SECRET)).get_object, Bucket="data", Key=KEYS[0]) == 403, "the denial was ignored")

    atoll(node, "key", "import", "tenant-admin", "--role", "admin", "--tenant", "acme", stdin=SECRET)
    for account, method, path, body in (
        ("tenant-admin", "POST", "/v1/cluster/keys?name=x&role=reader", {"id": "taken", "secret": SECRET}),
        ("admin-1", "GET", "/v1/cluster/keys", None),
        ("admin-1", "GET", "/v1/cluster/status", None),
        ("admin-1", "POST", "/v1/cluster/invites", {"region": "other"}),
        ("admin-1", "GET", "/v1/cluster/config/shared", None),
        ("admin-1", "GET", "/v1/cluster/imports", None),
        ("of-root", "PUT", "/v1/data/shop/registers/key", {}),
    ):
        try:
            result = request(node, method, path, body, {"Authorization": f"Bearer {account}.{SECRET}".encode()}).status
        except Exception as error:
            result = error
        check("returned 403" in str(result), f"{account}: {method} {path}: {result}")

    console = Console(sandbox, f"{node.url}/console/")
    console.page.locator("input[name=id]").fill(key[0])
    console.page.locator("input[name=secret]").fill(SECRET)
    console.page.keyboard.press("Enter")
    console.click("Access", role="link")
    expect(console.page.get_by_role("row").filter(has=console.page.get_by_text("off", exact=True))).to_contain_text("Disabled")
    console.click("Jobs", role="link")
    console.click("Imports", role="link")
    expect(console.page.get_by_role("row").filter(has_text="other")).to_contain_text("Succeeded")
    console.click("Finish")
    console.page.locator("input[name=confirmation]").fill("data")
    console.page.keyboard.press("Enter")
    expect(console.page.get_by_role("row")).to_have_count(2)
    check(not console.errors, console.errors)
    atoll(node, "key", "revoke", key[0])
    check("revoked" in atoll(node, "key", "import", key[0], "--role", "admin", "--replace", status=1), "a revoked ID was reused")


@case
def migration_iam(sandbox):
    minio = Minio(sandbox)
    minio.mc("mb", "--with-versioning", "old/data", "old/other")
    expiry = create_accounts(sandbox, minio)
    [node] = destination(sandbox).nodes
    atoll(node, "import", "start", minio.url, "--source-key", ROOT[0])

    # The parent may be a former root user, whose accounts have no access: minio/minio#17565.
    output = atoll(node, "import", "iam", minio.export_iam(), status=1)
    for text in ("cannot import of-root", "admin:*", "${ldap:username}"):
        check(text in output and SECRET not in output, f"{text} is not reported:\n{output}")
    again = ("import", "iam", minio.export_iam(), "--root-user", ROOT[0], "--json")
    results = {key["id"]: key["result"] for key in json.loads(atoll(node, *again))["keys"]}
    check_equal("second import", results, dict.fromkeys([*USERS, *SERVICE_ACCOUNTS], "unchanged") | {"of-root": "created"})
    # An expiry in 1970 means that there is none: rustfs/rustfs#6295.
    keys = node.get("/v1/cluster/keys")["keys"]
    expiring = {key["id"]: key["expires_at"][:19] for key in keys if "expires_at" in key and not key.get("disabled")}
    check_equal("expiry", expiring, {"narrowed": expiry[:19]})
    # MinIO resets connections after some denials.
    allowed = permissions(minio.url, attempts=3)
    check_equal("permissions", permissions(node.s3_url), allowed)

    minio.mc("admin", "user", "enable", "old", "disabled")
    minio.export_iam()
    atoll(node, *again, status=1)
    atoll(node, *again, "--replace")
    connect(node.s3_url, ("orphan", SECRET)).head_bucket(Bucket="data")
    result = outcome(connect(node.s3_url, ("private", SECRET)).delete_public_access_block, Bucket="data")
    check(result == 403, "a user who cannot publish a bucket in MinIO can publish it in Atoll")
    # The console's Finish button must copy this object.
    minio.s3.put_object(Bucket="data", Key="late")
    other_interfaces(sandbox, node)
    node.s3.head_object(Bucket="data", Key="late")
    for file in (node.log, *node.data.rglob("*")):
        check(not file.is_file() or SECRET.encode() not in file.read_bytes(), f"{file} contains a secret")
    return f"MinIO and Atoll agree on {len(allowed)} requests of {len(results)} accounts"
