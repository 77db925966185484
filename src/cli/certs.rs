//! `atoll certs`: creates the cluster's certificate authority (CA) and node certificates as files.

use std::path::PathBuf;
use std::time::SystemTime;

use clap::{Args, Subcommand};

use crate::model::ids::{ClusterName, NodeId, RegionId};
use crate::transport::certificates::{
    Authority, CertificateError, CertificateFolder, Overwrite, Validity, create_authority,
};

/// Manage the certificates that nodes use to authenticate each other.
#[derive(Debug, Subcommand)]
pub(crate) enum CertsCommand {
    /// Create the CA for a new cluster: ca.pem, which every node needs, and ca.key, which must stay
    /// private
    Init(InitArgs),
    /// Issue a node certificate: NODE.pem and NODE.key
    Issue(IssueArgs),
    /// Issue the HTTPS certificate that nodes present to clients: https.pem and https.key
    Https(HttpsArgs),
    /// Stop trusting every CA except the one that matches ca.key; the last step of a CA rotation
    Retire(RetireArgs),
    /// Revoke a certificate whose key may be compromised
    Revoke(RevokeArgs),
}

/// Arguments of `atoll certs init`.
#[derive(Debug, Args)]
pub(crate) struct InitArgs {
    /// Name of the cluster, as in regions.toml
    #[arg(long, value_name = "NAME")]
    cluster: ClusterName,
    /// Output directory; created if missing
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Days until the CA expires, which also invalidates every certificate it issued
    #[arg(long, value_name = "DAYS", default_value_t = 3650)]
    days: u32,
    /// Keep trusting the existing CA as well; the first step of an online CA rotation
    #[arg(long, conflicts_with = "force")]
    add: bool,
    /// Replace the existing CA; every node then needs a new certificate
    #[arg(long)]
    force: bool,
}

/// Arguments of `atoll certs retire`.
#[derive(Debug, Args)]
pub(crate) struct RetireArgs {
    /// Directory containing ca.pem, ca.key and the node certificates
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
}

/// Arguments of `atoll certs revoke`.
#[derive(Debug, Args)]
pub(crate) struct RevokeArgs {
    /// A node name, to revoke all certificates issued to it so far, or the SHA-256 fingerprint of
    /// one certificate
    #[arg(value_name = "NODE|FINGERPRINT")]
    name: String,
    /// Directory containing ca.pem
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
}

/// Arguments of `atoll certs issue`.
#[derive(Debug, Args)]
pub(crate) struct IssueArgs {
    /// Region of the node, as in regions.toml
    #[arg(long, value_name = "REGION")]
    region: RegionId,
    /// Name of the node, as in regions.toml
    #[arg(long, value_name = "NODE")]
    node: NodeId,
    /// Directory containing ca.pem and ca.key from `atoll certs init`
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Days until the certificate expires, capped at the CA's expiry
    #[arg(long, value_name = "DAYS", default_value_t = 365)]
    days: u32,
    /// Replace the existing certificate to renew it
    #[arg(long)]
    force: bool,
}

/// Arguments of `atoll certs https`.
#[derive(Debug, Args)]
pub(crate) struct HttpsArgs {
    /// Host names and IP addresses that clients use to reach the nodes; a wildcard such as
    /// `*.example.org` matches one label
    #[arg(long = "host", value_name = "HOST", required = true, value_delimiter = ',')]
    hosts: Vec<String>,
    /// Directory containing ca.pem and ca.key from `atoll certs init`
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Days until the certificate expires, capped at the CA's expiry
    #[arg(long, value_name = "DAYS", default_value_t = 365)]
    days: u32,
    /// Replace the existing certificate to renew it
    #[arg(long)]
    force: bool,
}

impl CertsCommand {
    /// Runs the command and returns a summary of the files written and the next steps.
    pub(crate) fn run(self) -> Result<String, CertificateError> {
        let now = SystemTime::now();
        match self {
            Self::Init(args) => init(&args, now),
            Self::Issue(args) => issue(&args, now),
            Self::Https(args) => https(&args, now),
            Self::Retire(args) => retire(&args, now),
            Self::Revoke(args) => revoke(&args, now),
        }
    }
}

fn init(args: &InitArgs, now: SystemTime) -> Result<String, CertificateError> {
    let folder = CertificateFolder::new(&args.dir);
    let pair = create_authority(args.cluster, Validity::days(now, args.days)?)?;
    if args.add {
        folder.check_cluster(args.cluster)?;
        folder.add_authority(&pair)?;
        return Ok(format!(
            "added a new CA for cluster {cluster} to {certificate}, valid until {expires}, and \
             wrote its key to {key}\nnext: copy {certificate} to all nodes; then reissue all node \
             certificates with --force and copy them; then run atoll certs retire --dir \
             {folder}\n",
            certificate = folder.authority_certificate().display(),
            key = folder.authority_key().display(),
            folder = folder.path().display(),
            cluster = args.cluster,
            expires = date(pair.expires),
        ));
    }
    folder.write_authority(&pair, overwrite(args.force))?;
    Ok(format!(
        "wrote {certificate}: the CA certificate of cluster {cluster}, valid until {expires}; \
         every node needs it\nwrote {key}: the CA private key; anyone with this key can join the \
         cluster, so keep it off the nodes\nnext, for each node: atoll certs issue --region \
         REGION --node NODE --dir {folder}\n",
        certificate = folder.authority_certificate().display(),
        key = folder.authority_key().display(),
        folder = folder.path().display(),
        cluster = args.cluster,
        expires = date(pair.expires),
    ))
}

fn issue(args: &IssueArgs, now: SystemTime) -> Result<String, CertificateError> {
    let folder = CertificateFolder::new(&args.dir);
    let validity = Validity::days(now, args.days)?;
    let authority = authority_of(&folder, now)?;
    let pair = authority.issue(args.region, args.node, validity)?;
    folder.write_node(args.node, &pair, overwrite(args.force))?;
    let files = folder.node(args.node);
    Ok(format!(
        "wrote {certificate}: the certificate of node {node} in region {region} of cluster {cluster}, valid until {expires}\n\
         wrote {key}: its private key; only this node may have it\n\
         next: copy {authority}, {certificate} and {key} to the node, then start it there: atoll serve --config regions.toml --region {region} --node {node} --data DIR\n",
        authority = files.authority.display(),
        certificate = files.certificate.display(),
        key = files.key.display(),
        node = args.node,
        region = args.region,
        cluster = authority.cluster(),
        expires = date(pair.expires),
    ))
}

fn https(args: &HttpsArgs, now: SystemTime) -> Result<String, CertificateError> {
    let folder = CertificateFolder::new(&args.dir);
    let validity = Validity::days(now, args.days)?;
    let pair = authority_of(&folder, now)?.issue_https(&args.hosts, validity)?;
    folder.write_https(&pair, overwrite(args.force))?;
    let (certificate, key) = folder.https();
    Ok(format!(
        "wrote {certificate}: the HTTPS certificate for {hosts}, valid until {expires}\nwrote \
         {key}: its private key; share it only with nodes and their load balancers\nnext: copy \
         both to each node's certificate directory and add [https] to regions.toml; clients trust \
         it with --ca {authority}\n",
        certificate = certificate.display(),
        key = key.display(),
        hosts = args.hosts.join(", "),
        authority = folder.authority_certificate().display(),
        expires = date(pair.expires),
    ))
}

/// Loads the CA from the certificate directory, failing if it has expired.
fn authority_of(folder: &CertificateFolder, now: SystemTime) -> Result<Authority, CertificateError> {
    let authority = folder.load_authority()?;
    if authority.expires() < now {
        return Err(CertificateError::AuthorityExpired {
            path: folder.authority_certificate(),
            expired: date(authority.expires()),
            command: format!("{} --force", folder.init_command(Some(authority.cluster()))),
        });
    }
    Ok(authority)
}

fn retire(args: &RetireArgs, now: SystemTime) -> Result<String, CertificateError> {
    let folder = CertificateFolder::new(&args.dir);
    let retired = folder.retire_authorities(now)?;
    Ok(format!(
        "removed {retired} CA certificates from {certificate}; kept the one that matches \
         {key}\nnext: copy {certificate} to all nodes\n",
        certificate = folder.authority_certificate().display(),
        key = folder.authority_key().display(),
    ))
}

fn revoke(args: &RevokeArgs, now: SystemTime) -> Result<String, CertificateError> {
    let folder = CertificateFolder::new(&args.dir);
    folder.revoke(&args.name, now)?;
    Ok(format!(
        "recorded in {certificate} that {name} is revoked\nnext: copy {certificate} to all \
         nodes, which reject the certificate and close its connections within 10 s; then issue \
         the node a new certificate: {command} --force\n",
        certificate = folder.authority_certificate().display(),
        name = args.name,
        command = folder.issue_command(None),
    ))
}

fn overwrite(force: bool) -> Overwrite {
    if force {
        Overwrite::Replace
    } else {
        Overwrite::Keep
    }
}

fn date(time: SystemTime) -> String {
    humantime::format_rfc3339_seconds(time).to_string()
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    #[derive(clap::Parser)]
    struct Cli {
        #[command(subcommand)]
        command: CertsCommand,
    }

    #[test]
    fn each_step_says_what_was_written_and_what_comes_next() {
        let folder = tempfile::tempdir().unwrap();
        let dir = folder.path().join("certs").display().to_string();
        let run = |arguments: &str| {
            let arguments = arguments.split(' ').chain(["--dir", &dir]);
            Cli::parse_from(["certs"].into_iter().chain(arguments))
                .command
                .run()
        };
        let issue = "issue --region us-east --node us-east-1";
        let says = |arguments: &str, words: [&str; 2]| {
            let said = run(arguments).unwrap_or_else(|error| error.to_string());
            assert!(words.iter().all(|words| said.contains(words)), "{said}");
        };
        says(issue, ["ca.pem does not exist", "atoll certs init"]);
        says("init --cluster dev --days 30", ["ca.key", "atoll certs issue"]);
        says("init --cluster dev", ["already exists", "--force"]);
        says(issue, ["us-east-1.pem", "atoll serve"]);
        says("https --host *.example.org,10.0.0.1", ["https.key", "[https]"]);
        says("https --host a/b --force", ["a/b", "must be a valid host name"]);
        says("revoke us-east-1", ["us-east-1 is revoked", "copy"]);
        says("revoke US-East", ["neither a node name", "fingerprint"]);

        let args = IssueArgs {
            region: "us-east".parse().unwrap(),
            node: "us-east-1".parse().unwrap(),
            dir: dir.into(),
            days: 365,
            force: true,
        };
        let later = SystemTime::now() + std::time::Duration::from_secs(31 * 24 * 60 * 60);
        let error = super::issue(&args, later).unwrap_err();
        assert!(
            matches!(error, CertificateError::AuthorityExpired { .. }),
            "{error}"
        );
    }
}
