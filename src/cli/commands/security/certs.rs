//! `atoll certs`: creates the cluster's certificate authority (CA) and node certificates as files.

use std::path::PathBuf;
use std::time::SystemTime;

use atoll_core::model::ids::{ClusterName, NodeId, RegionId};
use atoll_net::certificates::{
    CertificateAuthority, CertificateDir, CertificateError, Overwrite, Validity, create_ca, create_online_ca,
};
use clap::{Args, Subcommand};

use crate::units;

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
    /// Days until an offline CA expires, which also invalidates every certificate it issued
    #[arg(long, value_name = "DAYS", default_value_t = 3650, value_parser = units::days::<u32>)]
    days: u32,
    /// Whether nodes hold the CA key and renew their certificates automatically; such a CA does not
    /// expire [default: false, or the same as the existing CA with --add]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    online: Option<bool>,
    /// Keep trusting the existing CA as well; the first step of a CA rotation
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
    #[arg(long, value_name = "DAYS", default_value_t = 365, value_parser = units::days::<u32>)]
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
    #[arg(long, value_name = "DAYS", default_value_t = 365, value_parser = units::days::<u32>)]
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
    let cert_dir = CertificateDir::new(&args.dir);
    let is_online = args.online.unwrap_or(args.add && cert_dir.has_online_ca()?);
    let (pair, custody) = if is_online {
        (
            create_online_ca(args.cluster)?,
            "copy it only to the nodes that renew certificates",
        )
    } else {
        (
            create_ca(args.cluster, Validity::days(now, args.days)?)?,
            "keep it off the nodes",
        )
    };
    if args.add {
        cert_dir.check_cluster(args.cluster)?;
        cert_dir.add_ca(&pair)?;
        return Ok(format!(
            "added a new CA for cluster {cluster} to {certificate}, valid until {expires}, and \
             wrote its key to {key}\n\
             next: copy {certificate} to all nodes; then reissue all node certificates with --force \
             and copy them; then run atoll certs retire --dir {cert_dir}\n",
            certificate = cert_dir.ca_certificate().display(),
            key = cert_dir.ca_key().display(),
            cert_dir = cert_dir.path().display(),
            cluster = args.cluster,
            expires = date(pair.expires),
        ));
    }
    cert_dir.write_ca(&pair, overwrite(args.force))?;
    Ok(format!(
        "wrote {certificate}: the CA certificate of cluster {cluster}, valid until {expires}; \
         every node needs it\n\
         wrote {key}: the CA private key; anyone with this key can join the cluster, so \
         {custody}\n\
         next, for each node: atoll certs issue --region REGION --node NODE --dir {cert_dir}\n",
        certificate = cert_dir.ca_certificate().display(),
        key = cert_dir.ca_key().display(),
        cert_dir = cert_dir.path().display(),
        cluster = args.cluster,
        expires = date(pair.expires),
    ))
}

fn issue(args: &IssueArgs, now: SystemTime) -> Result<String, CertificateError> {
    let cert_dir = CertificateDir::new(&args.dir);
    let validity = Validity::days(now, args.days)?;
    let ca = load_valid_ca(&cert_dir, now)?;
    let pair = ca.issue(args.region, args.node, validity)?;
    cert_dir.write_node(args.node, &pair, overwrite(args.force))?;
    let files = cert_dir.node(args.node);
    Ok(format!(
        "wrote {certificate}: the certificate of node {node} in region {region} of cluster {cluster}, valid until {expires}\n\
         wrote {key}: its private key; only this node may have it\n\
         next: copy {ca}, {certificate} and {key} to the node, then start it there: atoll serve --config regions.toml --region {region} --node {node} --data DIR\n",
        ca = files.ca.display(),
        certificate = files.certificate.display(),
        key = files.key.display(),
        node = args.node,
        region = args.region,
        cluster = ca.cluster(),
        expires = date(pair.expires),
    ))
}

fn https(args: &HttpsArgs, now: SystemTime) -> Result<String, CertificateError> {
    let cert_dir = CertificateDir::new(&args.dir);
    let validity = Validity::days(now, args.days)?;
    let pair = load_valid_ca(&cert_dir, now)?.issue_https(&args.hosts, validity)?;
    cert_dir.write_https(&pair, overwrite(args.force))?;
    let (certificate, key) = cert_dir.https();
    Ok(format!(
        "wrote {certificate}: the HTTPS certificate for {hosts}, valid until {expires}\n\
         wrote {key}: its private key; share it only with nodes and their load balancers\n\
         next: copy both to each node's certificate directory and add [https] to regions.toml; \
         clients trust it with --ca {ca}\n",
        certificate = certificate.display(),
        key = key.display(),
        hosts = args.hosts.join(", "),
        ca = cert_dir.ca_certificate().display(),
        expires = date(pair.expires),
    ))
}

/// Loads the CA from the certificate directory, failing if it has expired.
fn load_valid_ca(
    cert_dir: &CertificateDir,
    now: SystemTime,
) -> Result<CertificateAuthority, CertificateError> {
    let ca = cert_dir.load_ca()?;
    if ca.expires() < now {
        return Err(CertificateError::CaExpired {
            path: cert_dir.ca_certificate(),
            expired: date(ca.expires()),
            command: format!("{} --force", cert_dir.init_command(Some(ca.cluster()))),
        });
    }
    Ok(ca)
}

fn retire(args: &RetireArgs, now: SystemTime) -> Result<String, CertificateError> {
    let cert_dir = CertificateDir::new(&args.dir);
    let retired = cert_dir.retire_cas(now)?;
    Ok(format!(
        "removed {retired} old CA(s) from {certificate}; kept the one that matches {key}\n\
         next: copy {certificate} to all nodes\n",
        certificate = cert_dir.ca_certificate().display(),
        key = cert_dir.ca_key().display(),
    ))
}

fn revoke(args: &RevokeArgs, now: SystemTime) -> Result<String, CertificateError> {
    let cert_dir = CertificateDir::new(&args.dir);
    cert_dir.revoke(&args.name, now)?;
    Ok(format!(
        "recorded in {certificate} that {name} is revoked\n\
         next: copy {certificate} to all nodes, which reject the certificate and close its \
         connections within 10 s; then issue the node a new certificate: {command} --force\n",
        certificate = cert_dir.ca_certificate().display(),
        name = args.name,
        command = cert_dir.issue_command(None),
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
    fn each_command_reports_files_and_next_step() {
        let temp_dir = tempfile::tempdir().unwrap();
        let dir = temp_dir.path().join("certs").display().to_string();
        let run = |arguments: &str| {
            let arguments = arguments.split(' ').chain(["--dir", &dir]);
            Cli::parse_from(["certs"].into_iter().chain(arguments))
                .command
                .run()
        };
        let issue = "issue --region us-east --node us-east-1";
        let assert_output = |arguments: &str, words: [&str; 2]| {
            let output = run(arguments).unwrap_or_else(|error| error.to_string());
            assert!(words.iter().all(|words| output.contains(words)), "{output}");
        };
        assert_output(issue, ["ca.pem does not exist", "atoll certs init"]);
        assert_output("init --cluster dev --days 30", ["ca.key", "atoll certs issue"]);
        assert_output("init --cluster dev", ["already exists", "--force"]);
        assert_output(issue, ["us-east-1.pem", "atoll serve"]);
        assert_output("https --host *.example.org,10.0.0.1", ["https.key", "[https]"]);
        assert_output("https --host a/b --force", ["a/b", "must be a valid host name"]);
        assert_output("revoke us-east-1", ["us-east-1 is revoked", "copy"]);
        assert_output("revoke US-East", ["neither a node name", "fingerprint"]);

        let args = IssueArgs {
            region: "us-east".parse().unwrap(),
            node: "us-east-1".parse().unwrap(),
            dir: dir.into(),
            days: 365,
            force: true,
        };
        let later = SystemTime::now() + std::time::Duration::from_secs(31 * 24 * 60 * 60);
        let error = super::issue(&args, later).unwrap_err();
        assert!(matches!(error, CertificateError::CaExpired { .. }), "{error}");
    }
}
