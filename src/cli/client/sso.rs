//! Single sign-on through a browser and a loopback redirect (RFC 8252). The CLI connects only to a
//! node, never to the identity provider.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal as _};
use std::net::Ipv4Addr;
use std::process::{Command, Stdio};
use std::time::Duration;

use atoll_auth::new_secret;
use atoll_auth::oidc::code_challenge;
use atoll_client::admin::auth::{TokenRequest, Tokens};
use atoll_core::model::limits::HEAD_BYTES_MAX;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::client::options::RequestOptions;
use crate::client::{Client, ClientError, RequestPath};
use crate::endpoints::BaseUrl;
use crate::error::{CliError, note};

/// Timeout for a request to the node, which may send several requests to the provider.
const NODE_TIMEOUT: Duration = Duration::from_secs(15);
/// Time that the user has to complete the sign-in in the browser.
const BROWSER_TIMEOUT: Duration = Duration::from_secs(15 * 60);
const PAGE: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nConnection: close\r\n\r\n\
    You can close this page and return to the terminal.\n";

type Parameters = BTreeMap<String, String>;

/// Signs in with `provider`, or with the only configured provider. A `port` of 0 selects a free port.
pub(crate) async fn sign_in(
    node: &BaseUrl,
    options: &RequestOptions,
    provider: Option<String>,
    port: u16,
) -> Result<Tokens, CliError> {
    let client = Client::without_key(node.clone(), options, NODE_TIMEOUT)?;
    let provider = select_provider(&client, provider).await?;
    let cannot_listen = |source| CliError::io("receive the browser's redirect", source);
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))
        .await
        .map_err(cannot_listen)?;
    let code_verifier = new_secret();
    let challenge = code_challenge(&code_verifier);
    let path = RequestPath::new("/v1/auth/login")
        .query("provider", &provider)
        .query(
            "port",
            &listener.local_addr().map_err(cannot_listen)?.port().to_string(),
        )
        .query("code_challenge", &challenge);
    open_browser(&format!("{node}{path}"));
    let received = tokio::time::timeout(BROWSER_TIMEOUT, receive_redirect(&listener, &challenge)).await;
    let mut parameters = received
        .unwrap_or_else(|elapsed| Err(elapsed.into()))
        .map_err(cannot_listen)?;
    let Some(code) = parameters.remove("code") else {
        return Err(CliError::Input(
            parameters.remove("login_error").unwrap_or_default(),
        ));
    };
    Ok(client
        .request_tokens(&TokenRequest::AuthorizationCode { code, code_verifier })
        .await?)
}

/// Renews a login. Blocks on a separate runtime, because credentials are selected by synchronous
/// code that already runs inside a runtime.
pub(super) fn refresh(
    node: &BaseUrl,
    options: &RequestOptions,
    refresh_token: String,
) -> Result<Tokens, ClientError> {
    let client = Client::without_key(node.clone(), options, NODE_TIMEOUT)?;
    let thread = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|error| ClientError::Setup(error.to_string()))?;
        runtime.block_on(client.request_tokens(&TokenRequest::RefreshToken { refresh_token }))
    });
    thread
        .join()
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

async fn select_provider(client: &Client, requested: Option<String>) -> Result<String, CliError> {
    let options = client.sign_in_options().await?;
    let names: Vec<String> = options
        .providers
        .into_iter()
        .map(|provider| provider.name)
        .collect();
    match (requested, names.as_slice()) {
        (Some(name), _) if names.contains(&name) => Ok(name),
        (None, [only]) => Ok(only.clone()),
        (_, []) => Err(CliError::Usage(
            "the node has no identity provider: add [[oidc]] with a client_id to regions.toml".to_owned(),
        )),
        _ => Err(CliError::Usage(format!(
            "pass one of these providers to --sso: {}",
            names.join(", ")
        ))),
    }
}

fn open_browser(url: &str) {
    note(&format!("to sign in, open {url}"));
    let default = if cfg!(target_os = "macos") {
        "open"
    } else {
        "xdg-open"
    };
    let browser = std::env::var_os("BROWSER").or_else(|| io::stderr().is_terminal().then(|| default.into()));
    if let Some(browser) = browser {
        // If no browser starts, the user can still open the printed URL.
        let _ = Command::new(browser)
            .arg(url)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn();
    }
}

/// Waits for a request with the given `state`. Serves connections concurrently, because browsers
/// open spare connections that stay idle.
async fn receive_redirect(listener: &TcpListener, state: &str) -> io::Result<Parameters> {
    let mut connections: JoinSet<Option<Parameters>> = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => {
                connections.spawn(serve(accepted?.0));
            }
            Some(served) = connections.join_next() => {
                let parameters = served?.unwrap_or_default();
                if parameters.get("state").is_some_and(|received| received == state) {
                    return Ok(parameters);
                }
            }
        }
    }
}

/// Responds to one request and returns its query parameters.
async fn serve(mut stream: TcpStream) -> Option<Parameters> {
    let (reader, mut writer) = stream.split();
    let mut lines = BufReader::new(reader.take(HEAD_BYTES_MAX as u64)).lines();
    let request_line = lines.next_line().await.ok()??;
    // Closing a socket with unread data would reset the connection.
    while !lines.next_line().await.ok()??.is_empty() {}
    writer.write_all(PAGE).await.ok()?;
    let query = request_line.split(' ').nth(1)?.strip_prefix("/?")?;
    Some(form_urlencoded::parse(query.as_bytes()).into_owned().collect())
}
