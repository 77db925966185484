//! Selects the credentials for a command: a login derived from `auth.key`, a key from the
//! environment, or a key saved by `atoll login`. A saved key is sent only to the endpoint it was
//! saved for.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use atoll_auth::{AuthKey, AuthKeyError};
use atoll_client::admin::auth::Tokens;
use atoll_net::certificates::{Overwrite, write_atomic};
use atoll_net::https::ClientTls;
use atoll_runtime::env::error_chain;
use parking_lot::Mutex;

use crate::client::options::{BearerKey, RequestOptions};
use crate::client::{ClientError, sso};
use crate::endpoints::BaseUrl;
use crate::error::note;
use crate::node::local::LocalNode;
use crate::text;

/// Number of hash digits in the file name of a saved CA.
const CA_HASH_DIGITS: usize = 32;

/// Environment variable that holds an access key.
pub(crate) const KEY_VARIABLE: &str = "ATOLL_KEY";
/// Environment variable that holds the path of `auth.key`. The file is used to log in only if no
/// other credentials are available. Intended for commands run inside a node's container, where the
/// user already has admin access.
const AUTH_KEY_VARIABLE: &str = "ATOLL_AUTH_KEY";

/// Delay before a failed refresh is retried, so that an outage does not slow down every command.
const REFRESH_RETRY_SECONDS: u64 = 15;

/// The credentials that `atoll login` saves.
#[derive(Clone)]
pub(crate) struct Login {
    pub(crate) key: BearerKey,
    refresh: Option<LoginRefresh>,
}

/// The next renewal of a single sign-on session.
#[derive(Clone)]
struct LoginRefresh {
    /// Time of the renewal, in seconds since the Unix epoch.
    due: u64,
    token: String,
}

impl From<BearerKey> for Login {
    fn from(key: BearerKey) -> Self {
        Self { key, refresh: None }
    }
}

impl Login {
    /// Validates the tokens from a node, which must not be able to add lines to the login file.
    pub(crate) fn from_tokens(tokens: Tokens) -> Result<Self, ClientError> {
        let malformed = || ClientError::Setup("the node returned a malformed token".to_owned());
        let due = epoch_seconds().saturating_add(tokens.refresh_in);
        let token = tokens
            .refresh_token
            .filter(|token| !token.contains(char::is_whitespace));
        Ok(Self {
            key: BearerKey::parse(&tokens.access_token).ok_or_else(malformed)?,
            refresh: token.map(|token| LoginRefresh { due, token }),
        })
    }

    /// Returns the refresh token if it is time to use it.
    fn due_token(&self) -> Option<String> {
        let LoginRefresh { due, token } = self.refresh.as_ref()?;
        (*due <= epoch_seconds()).then(|| token.clone())
    }
}

fn epoch_seconds() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

/// A login saved for one endpoint.
struct SavedLogin {
    url: String,
    login: Login,
    /// File name of the saved CA certificate, which is stored next to the login file.
    ca: Option<String>,
}

/// Returns the credential to send to the endpoints in `urls`. Prints a warning for each remote
/// endpoint that would receive the credential unencrypted.
pub(crate) fn key_to_send(
    urls: &[BaseUrl],
    options: &RequestOptions,
) -> Result<Option<BearerKey>, ClientError> {
    let key = key_for(urls, options)?;
    if key.is_some() {
        urls.iter().for_each(warn_if_plaintext);
    }
    Ok(key)
}

/// Warns, once per endpoint, that credentials will travel unencrypted to another host.
pub(crate) fn warn_if_plaintext(url: &BaseUrl) {
    static WARNED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    let address = url.address();
    let is_local = address.is_loopback() || address.ip().is_some_and(|ip| ip.is_unspecified());
    if !url.is_https() && !is_local && WARNED.lock().insert(url.to_string()) {
        let _ = writeln!(
            io::stderr(),
            "warning: sending credentials to {url} in plaintext, where others on the network can \
             read and reuse them; set up TLS and use an https:// endpoint (docs/guides/security.md)"
        );
    }
}

/// Returns the CA file for `url`: `--ca` or `ATOLL_CA`, or else the CA saved with the login,
/// or else the CA of the node on this machine.
pub(crate) fn ca_for(url: &BaseUrl, options: &RequestOptions) -> Option<PathBuf> {
    let saved = || {
        let login = saved_login(&url.advertised()).ok()??;
        Some(login_file()?.with_file_name(login.ca?))
    };
    let local = || Some(LocalNode::serving(url)?.dir.certs().join("ca.pem"));
    options
        .ca_file()
        .map(Path::to_owned)
        .or_else(saved)
        .or_else(local)
}

/// Returns the TLS settings for `url`, or `None` for plain HTTP.
pub(crate) fn tls_for(url: &BaseUrl, options: &RequestOptions) -> Result<Option<ClientTls>, ClientError> {
    let tls = url.tls(ca_for(url, options).as_deref());
    tls.map_err(|error| ClientError::Setup(error_chain(&error)))
}

fn saved_login(url: &BaseUrl) -> Result<Option<SavedLogin>, ClientError> {
    let Some(file) = login_file() else {
        return Ok(None);
    };
    let logins = read(&file).map_err(|error| {
        let file = file.display();
        ClientError::Setup(format!(
            "cannot read the saved logins in {file}: {error}; fix the owner of the file, or set {KEY_VARIABLE}"
        ))
    })?;
    Ok(logins.into_iter().find(|login| login.url == url.to_string()))
}

/// Selects one credential to use for all endpoints in `urls`. Returns `None` for anonymous access.
pub(crate) fn key_for(urls: &[BaseUrl], options: &RequestOptions) -> Result<Option<BearerKey>, ClientError> {
    if let Some(key) = &options.key {
        return Ok(Some(key.clone()));
    }
    if let Some(path) = &options.auth_key {
        return Ok(Some(log_in(path)?));
    }
    let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
    if let Some(key) = variable(KEY_VARIABLE) {
        let invalid =
            || ClientError::Setup(format!("{KEY_VARIABLE} is not a valid key: set it to ID.SECRET"));
        return BearerKey::parse(&key).ok_or_else(invalid).map(Some);
    }
    for url in urls {
        if saved_login(url)?.is_some_and(|saved| saved.login.due_token().is_some())
            && let Some(file) = login_file()
            && let Err(error) = refresh(&file, url, options)
        {
            note(&format!("warning: cannot update {}: {error}", file.display()));
        }
    }
    let mut saved = urls
        .iter()
        .map(|url| Ok(saved_login(url)?.map(|saved| saved.login.key)))
        .collect::<Result<Vec<_>, ClientError>>()?;
    saved.dedup();
    if saved.len() > 1 {
        return Err(ClientError::Setup(format!(
            "the endpoints have different saved logins: log in to all of them at once, or set {KEY_VARIABLE}"
        )));
    }
    if let Some(key) = saved.pop().flatten() {
        return Ok(Some(key));
    }
    let local = || {
        // Only nodes on this machine may receive a login that the user did not request.
        let nodes: Option<Vec<LocalNode>> = urls.iter().map(LocalNode::serving).collect();
        Some(nodes?.first()?.dir.auth_key()).filter(|path| path.exists())
    };
    auth_key_file(options)
        .or_else(local)
        .map(|path| log_in(&path))
        .transpose()
}

/// Renews the single sign-on login of `url`, and of the endpoints that share the login. A failure
/// keeps the current session, which may still be valid.
fn refresh(file: &Path, url: &BaseUrl, options: &RequestOptions) -> io::Result<()> {
    let _lock = lock(file)?;
    let mut logins = read(file)?;
    let endpoint = url.to_string();
    let old = logins.iter().find(|saved| saved.url == endpoint);
    let Some((token, old_key)) = old.and_then(|old| Some((old.login.due_token()?, old.login.key.clone())))
    else {
        return Ok(());
    };
    let result = sso::refresh(url, options, token).and_then(Login::from_tokens);
    if let Err(error @ ClientError::Rejected { .. }) = &result {
        note(&format!(
            "warning: the login was not renewed: {}",
            text::escape(&error.to_string())
        ));
    }
    for saved in logins.iter_mut().filter(|saved| saved.login.key == old_key) {
        match &result {
            Ok(renewed) => saved.login = renewed.clone(),
            Err(ClientError::Rejected { problem, .. }) if matches!(problem.status, 401 | 403) => {
                saved.login.refresh = None;
            }
            // Another endpoint may be reachable.
            Err(error) if saved.url != endpoint && !matches!(error, ClientError::Rejected { .. }) => {}
            Err(_) => {
                if let Some(refresh) = &mut saved.login.refresh {
                    refresh.due = epoch_seconds() + REFRESH_RETRY_SECONDS;
                }
            }
        }
    }
    write(file, &logins)
}

/// Serializes updates of the login file. Providers revoke a session whose refresh token is used
/// twice.
fn lock(file: &Path) -> io::Result<fs::File> {
    let lock = fs::File::create(file.with_extension("lock"))?;
    lock.lock()?;
    Ok(lock)
}

/// Returns the path of `auth.key` given by `--auth-key`. Falls back to `ATOLL_AUTH_KEY` if that
/// variable points to an existing file.
pub(crate) fn auth_key_file(options: &RequestOptions) -> Option<PathBuf> {
    let variable = || std::env::var_os(AUTH_KEY_VARIABLE).filter(|value| !value.is_empty());
    let from_env = || variable().map(PathBuf::from).filter(|path| path.exists());
    options.auth_key.clone().or_else(from_env)
}

pub(crate) fn load_auth_key(path: &Path) -> Result<AuthKey, ClientError> {
    let missing = || AuthKeyError::Missing {
        path: path.to_owned(),
    };
    let auth_key = AuthKey::load(path).and_then(|found| found.ok_or_else(missing));
    auth_key.map_err(|error| ClientError::Setup(error_chain(&error)))
}

/// Creates an admin login from the `auth.key` file at `path`.
pub(crate) fn log_in(path: &Path) -> Result<BearerKey, ClientError> {
    Ok(BearerKey(load_auth_key(path)?.log_in(SystemTime::now())))
}

/// Saves the key for each node in `file`, and copies the CA files next to it.
pub(crate) fn save_login_to(
    file: &Path,
    nodes: &[(BaseUrl, Option<PathBuf>)],
    login: &Login,
) -> io::Result<()> {
    if let Some(dir) = file.parent() {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    }
    let _lock = lock(file)?;
    let mut logins = read(file)?;
    for (node, ca) in nodes {
        let url = node.to_string();
        let login = login.clone();
        let ca = ca
            .as_deref()
            .filter(|_| node.is_https())
            .map(|ca| save_ca(file, ca))
            .transpose()?;
        logins.retain(|login| login.url != url);
        logins.push(SavedLogin { url, login, ca });
    }
    write(file, &logins)
}

/// Returns the key that `atoll login` saved for `url`.
pub(crate) fn saved_key(url: &BaseUrl) -> Result<Option<BearerKey>, ClientError> {
    Ok(saved_login(url)?.map(|saved| saved.login.key))
}

/// Removes a login from all endpoints that share it.
pub(crate) fn remove_login(key: &BearerKey) -> io::Result<()> {
    let Some(file) = login_file() else {
        return Ok(());
    };
    let _lock = lock(&file)?;
    let mut logins = read(&file)?;
    logins.retain(|saved| saved.login.key != *key);
    write(&file, &logins)
}

fn write(file: &Path, logins: &[SavedLogin]) -> io::Result<()> {
    let lines = logins.iter().map(|SavedLogin { url, login, ca }| {
        let mut fields = vec![url.clone(), login.key.0.clone()];
        fields.extend(ca.clone());
        fields.extend(
            login
                .refresh
                .iter()
                .map(|LoginRefresh { due, token }| format!("{due}:{token}")),
        );
        fields.join(" ") + "\n"
    });
    write_atomic(file, &lines.collect::<String>(), 0o600, Overwrite::Replace)
}

/// Copies a CA file next to the login file and returns the name of the copy. Unlike a saved path, a
/// copy keeps working when the original is moved, and cannot be replaced by another user.
fn save_ca(file: &Path, ca: &Path) -> io::Result<String> {
    let bytes = fs::read(ca)?;
    let name = format!("ca-{}.pem", &blake3::hash(&bytes).to_hex()[..CA_HASH_DIGITS]);
    let text = String::from_utf8_lossy(&bytes);
    write_atomic(&file.with_file_name(&name), &text, 0o600, Overwrite::Replace)?;
    Ok(name)
}

/// Returns the path of `atoll/keys` in the user's configuration directory.
pub(crate) fn login_file() -> Option<PathBuf> {
    let dir = |name| {
        std::env::var_os(name)
            .filter(|value| !value.is_empty())
            .map(PathBuf::from)
    };
    let config = dir("XDG_CONFIG_HOME").or_else(|| Some(dir("HOME")?.join(".config")));
    Some(config?.join("atoll").join("keys"))
}

/// Reads the login file, which has one line `URL KEY [CA] [DUE:REFRESH_TOKEN]` per endpoint.
fn read(file: &Path) -> io::Result<Vec<SavedLogin>> {
    let text = match fs::read_to_string(file) {
        // Treat a missing file as empty. The file also appears missing if HOME belongs to another
        // user or is not a directory, which happens in services and under `sudo -u`.
        Err(_) if !file.exists() => return Ok(Vec::new()),
        read => read?,
    };
    let logins = text.lines().filter_map(|line| {
        let mut fields = line.split(' ').peekable();
        let url = fields.next()?.to_owned();
        let key = BearerKey::parse(fields.next()?)?;
        let ca = fields.next_if(|field| !field.contains(':')).map(str::to_owned);
        let refresh = fields
            .next()
            .and_then(|field| field.split_once(':'))
            .and_then(|(due, token)| {
                Some(LoginRefresh {
                    due: due.parse().ok()?,
                    token: token.to_owned(),
                })
            });
        Some(SavedLogin {
            url,
            login: Login { key, refresh },
            ca,
        })
    });
    Ok(logins.collect())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn logins_are_saved_per_endpoint_with_private_permissions() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("atoll").join("keys");
        let [one, other] = ["a:1", "b:1"].map(|url| (url.parse::<BaseUrl>().unwrap(), None));
        let key = |text| Login {
            key: BearerKey::parse(text).unwrap(),
            refresh: Some(LoginRefresh {
                due: 7,
                token: "token".to_owned(),
            }),
        };
        save_login_to(&file, &[one.clone(), other], &key("id.first")).unwrap();
        save_login_to(&file, &[one], &key("id.second")).unwrap();
        assert_eq!(read(&file).unwrap()[0].login.due_token().unwrap(), "token");
        let saved = read(&file).unwrap().into_iter();
        let saved: Vec<_> = saved
            .map(|saved| (saved.url, saved.login.key.authorization()))
            .collect();
        let expected = [
            ("http://b:1", "Bearer id.first"),
            ("http://a:1", "Bearer id.second"),
        ];
        assert_eq!(
            saved,
            expected.map(|(node, key)| (node.to_owned(), key.to_owned()))
        );
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!((mode(&file), mode(file.parent().unwrap())), (0o600, 0o700));
        // Simulates `HOME=/dev/null`.
        assert!(read(&file.join("atoll").join("keys")).unwrap().is_empty());
    }
}
