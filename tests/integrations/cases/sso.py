"""Single sign-on against Vault, and against oidc-provider-mock because Vault has no refresh tokens."""

import base64
import json
import os
import ssl
import subprocess
import sys
import types
import urllib.request
from urllib.parse import parse_qs, urlencode, urlsplit

import boto3
from botocore.exceptions import ClientError
from cluster import REGIONS, TIMEOUT_SECONDS, Failed, command, until
from harness import case, check, note, table
from servers import reserve_port

ALGORITHMS = ["RS256", "RS384", "RS512", "ES256", "ES384", "EdDSA"]
TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)


class Browser(urllib.request.HTTPErrorProcessor):
    """An HTTP client with cookies that returns redirects and errors to the caller."""

    def __init__(self):
        self.opener = urllib.request.build_opener(self, urllib.request.HTTPCookieProcessor(), urllib.request.HTTPSHandler(context=TLS))

    def http_response(self, request, response):
        return response

    https_response = http_response

    def send(self, url, body=None, method=None, token=None, expect=None, headers=()):
        headers = {"Atoll-Csrf": "1", **dict(headers), **({"Authorization": f"Bearer {token}"} if token else {})}
        data = json.dumps(body).encode() if isinstance(body, dict) else body
        with self.opener.open(urllib.request.Request(url, data, headers, method=method), timeout=60) as response:
            body = response.read()
        check(expect in (None, response.status), f"{url} returned {response.status}, not {expect}: {body[:500]}")
        is_json = body and "json" in response.headers.get("Content-Type", "")
        return types.SimpleNamespace(status=response.status, location=response.headers["Location"], body=json.loads(body) if is_json else body)

    def sign_in(self, url, provider):
        """Follows the code flow, and returns the location to which the node finally redirects."""
        return self.send(provider.approve(self.send(url, expect=303).location), expect=303).location


def send(url, *arguments, **options):
    return Browser().send(url, *arguments, **options)


def rule(claims, **fields):
    return table("oidc.rule", **fields) + f"claims = {{ {claims} }}\n"


class Vault:
    """Provides interactive sign-in with PKCE for admins, and workload tokens for a tenant."""

    def __init__(self, sandbox, nodes):
        address = f"127.0.0.1:{reserve_port(sandbox)}"
        self.url, ca = f"https://{address}", sandbox.directory / "vault-ca.pem"
        self.process = sandbox.spawn(
            "vault", "server", "-dev-tls", f"-dev-tls-cert-dir={sandbox.directory}", f"-dev-listen-address={address}",
            "-dev-no-store-token", "-dev-root-token-id=root",
        )
        until("Vault has created its CA", lambda: TLS.load_verify_locations(ca) is None)
        until("Vault is ready", lambda: send(f"{self.url}/v1/sys/auth/userpass", {"type": "userpass"}, token="root").status == 204)
        self.call("sys/policy/tokens", {"policy": 'path "identity/oidc/token/*" { capabilities = ["read"] }'})
        self.call("auth/userpass/users/ada", {"password": "secret", "token_policies": "tokens"})
        login = self.call("auth/userpass/login/ada", {"password": "secret"})["auth"]
        self.user, self.subject = login["client_token"], login["entity_id"]
        self.call("identity/group", {"name": "admins", "member_entity_ids": [self.subject]})
        self.call("identity/oidc/scope/groups", {"template": '{"groups": {{identity.entity.groups.names}}, "amr": ["otp"]}'})
        callbacks = [f"{node.url}/v1/auth/callback" for node in nodes]
        self.call("identity/oidc/client/atoll", {"redirect_uris": callbacks, "assignments": ["allow_all"]})
        self.call("identity/oidc/provider/corp", {"allowed_client_ids": ["*"], "scopes_supported": ["groups"]})
        client = self.call("identity/oidc/client/atoll")["data"]
        issuer, secret = f"{self.url}/v1/identity/oidc", sandbox.file("vault.secret", client["client_secret"] + "\n")
        self.tables = (
            table("oidc", name="corp", issuer=f"{issuer}/provider/corp", ca_file=ca, client_id=client["client_id"], client_secret_file=secret, scopes=["groups"], admin_amr=["otp"])
            + rule('groups = "admins"', role="admin")
            + table("oidc", name="jobs", issuer=issuer, ca_file=ca, audiences=["atoll"], algorithms=ALGORITHMS)
            + rule('sub = "*"', role="admin", tenant="acme")
        )
        for algorithm in ALGORITHMS:
            self.call(f"identity/oidc/key/{algorithm}", {"algorithm": algorithm, "allowed_client_ids": ["*"]})

    def call(self, path, body=None, token="root"):
        response = send(f"{self.url}/v1/{path}", body, token=token)
        check(response.status < 300, f"Vault rejected {path}: {response.body}")
        return response.body

    def token(self, key="RS256", audience="atoll", ttl="1h"):
        self.call(f"identity/oidc/role/{key}", {"key": key, "client_id": audience, "ttl": ttl})
        return self.call(f"identity/oidc/token/{key}", token=self.user)["data"]["token"]

    def approve(self, url):
        """Makes the API call of Vault's web interface, and returns the callback URL."""
        query = urlsplit(url).query
        response = self.call(f"identity/oidc/provider/corp/authorize?{query}", token=self.user)
        return f"{parse_qs(query)['redirect_uri'][0]}?{urlencode(response)}"


class Mock:
    """Provides short sessions with refresh tokens, and no proof of MFA."""

    def __init__(self, sandbox, host="127.0.0.1"):
        port = reserve_port(sandbox)
        self.url = f"http://{host}:{port}"
        sandbox.spawn(sys.executable, "-m", "oidc_provider_mock", "--port", port, "--require-nonce", "true")
        until("the mock provider is ready", lambda: send(f"{self.url}/jwks"))
        secret = sandbox.file("mock.secret", "secret")
        self.tables = table("oidc", name="mock", issuer=self.url, client_id="atoll", client_secret_file=secret, session_ms=8000, admin_amr=["otp"])
        self.tables += rule('sub = "bob"', role="admin")

    def approve(self, url):
        return send(url, b"sub=bob", expect=302).location


def log_in(sandbox, node, name, provider):
    """Runs `atoll login --sso`, and returns a function that runs commands with that login."""
    env = {"XDG_CONFIG_HOME": str(sandbox.directory / name), "ATOLL_ENDPOINT": node.url, "ATOLL_KEY": "", "BROWSER": "true"}
    login = sandbox.spawn(sandbox.options.atoll, "login", "--sso", name, env=os.environ | env, stderr=subprocess.PIPE, text=True)
    send(Browser().sign_in(login.stderr.readline().split()[-1], provider), expect=200)
    check(login.wait(TIMEOUT_SECONDS) == 0, f"atoll login failed: {login.stderr.read()}")
    return lambda *arguments: command(sandbox.options.atoll, *arguments, **env)


def assume_role(node, token, target):
    """Obtains credentials from `node`, and returns an S3 client for `target`."""
    sts = boto3.client("sts", endpoint_url=node.s3_url)
    keys = sts.assume_role_with_web_identity(RoleArn="arn:aws:iam:::role/any", RoleSessionName="job", WebIdentityToken=token)["Credentials"]
    return boto3.Session(keys["AccessKeyId"], keys["SecretAccessKey"], keys["SessionToken"]).client("s3", endpoint_url=target.s3_url)


def check_fails(text, operation):
    try:
        operation()
    except (ClientError, Failed) as error:
        return check(text in str(error), f"expected {text!r}, but got: {error}")
    raise Failed(f"expected a failure with {text!r}")


def restart(cluster, nodes):
    for node in nodes:
        node.kill()
        cluster.start_node(node)
    for node in nodes:
        until(f"{node.name} is ready", node.is_ready)


def workload_tokens(vault, nodes):
    note("bearer tokens, forwarding and boto3")
    home, remote = nodes[0], nodes[-1]
    for algorithm in ALGORITHMS:
        send(f"{home.url}/v1/data", token=vault.token(algorithm), expect=200)
    token, expired, strong = vault.token(), vault.token(ttl="1s"), {"Atoll-Consistency": "strong"}
    send(f"{home.url}/v1/cluster/status", token=token, expect=403)
    until("the namespace has a home", lambda: send(f"{home.url}/v1/data/shop", {"home_region": home.region}, "PUT", token).status == 200)
    for node in nodes:
        until(f"{node.name} forwards a write", lambda: send(f"{node.url}/v1/data/shop/registers/k", b"v", "PUT", token, headers=strong).status == 204)
    s3 = assume_role(home, token, remote)
    s3.create_bucket(Bucket="builds")
    s3.put_object(Bucket="builds", Key="a b", Body=b"artifact")
    link = send(f"{remote.url}/v1/auth/presign", {"bucket": "builds", "key": "a b", "seconds": 600}, token=token, expect=200)
    check(send(link.body["url"]).body == b"artifact", "the presigned link does not return the object")

    note("invalid tokens")
    until("the token has expired", lambda: send(f"{home.url}/v1/data", token=expired).status == 401)
    header, claims, _ = token.split(".")
    unsigned = base64.urlsafe_b64encode(b'{"alg":"none"}').decode().rstrip("=")
    for bad in [expired, f"{unsigned}.{claims}.", f"{header}.{claims}.{expired.split('.')[2]}", vault.token(audience="other")]:
        send(f"{home.url}/v1/data", token=bad, expect=401)
        check_fails("ExpiredToken" if bad == expired else "InvalidIdentityToken", lambda: assume_role(home, bad, home))


def refresh(sandbox, mock, node):
    note("token refresh and MFA")
    atoll, browser, url = log_in(sandbox, node, "mock", mock), Browser(), f"{node.url}/v1/auth/session"
    browser.sign_in(f"{node.url}/v1/auth/login?provider=mock", mock)
    until("the session has expired", lambda: browser.send(f"{node.url}/v1/data").status == 401)
    check(browser.send(url, expect=200).body["needs_mfa"], "the session does not report the missing MFA")
    browser.send(f"{node.url}/v1/data", expect=200)
    atoll("put", "shop", "renewed", "yes")
    check_fails("multi-factor", lambda: atoll("key", "list"))
    browser.sign_in(f"{node.url}/v1/auth/login?provider=mock", mock)
    send(f"{mock.url}/users/bob/revoke-tokens", b"", expect=204)
    until("the revoked session has expired", lambda: browser.send(url).status == 401)
    check_fails("atoll login", lambda: atoll("get", "shop", "renewed"))


@case
def sso(sandbox):
    cluster = sandbox.cluster("sso", regions=REGIONS[:2], nodes=3, partitions=4)
    nodes, home = cluster.nodes, cluster.nodes[0]
    vault, mock = Vault(sandbox, nodes), Mock(sandbox)
    cluster.tables = vault.tables + mock.tables
    cluster.write_config()
    cluster.run("key", "init", "--dir", cluster.certificates)
    restart(cluster, nodes)
    workload_tokens(vault, nodes)

    note("console and CLI")
    browser = Browser()
    location = browser.sign_in(f"{home.url}/v1/auth/login?provider=corp&return_to=/console/%23/jobs", vault)
    check(location == "/console/#/jobs", f"the sign-in ended at {location}")
    for node in nodes:
        browser.send(f"{node.url}/v1/cluster/status", expect=200, headers={"Atoll-Target": REGIONS[1]})
    key = browser.send(f"{home.url}/v1/cluster/keys?name=app&role=reader", b"", expect=201).body
    atoll = log_in(sandbox, home, "corp", vault)
    atoll("bucket", "create", "photos")
    atoll("object", "put", sandbox.file("a", "x" * 20_000_000), "photos/a")
    check(len(browser.send(f"{home.url}/v1/s3/photos/a").body) == 20_000_000, "the upload is incomplete")
    log = cluster.run("audit", "show", "--data", home.data, "--who", f"corp:{vault.subject}")
    check(all(action in log for action in ["auth.login", "key.create", "s3.CreateBucket"]), f"the audit log is incomplete:\n{log}")
    refresh(sandbox, mock, home)

    note("key rotation")
    # Vault publishes the next key in advance, so only the second rotation yields an unknown key.
    for _ in range(2):
        vault.call("identity/oidc/key/RS256/rotate", {})
    token = vault.token()
    send(f"{home.url}/v1/data", token=token, expect=200)

    note("provider outage, with a restart")
    vault.process.kill()
    restart(cluster, [home])
    until("the outage is reported", lambda: any(
        line.startswith(b"atoll_oidc_unavailable_providers") and line.endswith(b" 2") for line in send(f"{home.url}/metrics").body.splitlines()
    ))
    for credential in [token, f"{key['id']}.{key['secret']}", None]:
        browser.send(f"{home.url}/v1/auth/session", token=credential, expect=200)
    assume_role(home, token, home).head_object(Bucket="builds", Key="a b")
    atoll("key", "list")
    return f"console, CLI, /v1 and boto3 on {len(nodes)} nodes, with {len(ALGORITHMS)} algorithms, key rotation and an outage"
