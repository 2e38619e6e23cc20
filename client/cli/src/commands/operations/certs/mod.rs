//! `bazaar certs`: a CA for the configured processes.
//!
//! With TLS, every process needs a certificate that identifies its role, such as `replica-2`, and the hosts at which
//! others reach it. This command derives those names from the configuration, so that an operator needs no other tool.
//! It only writes files. Running processes reload them automatically.
//!
//! # How the parts work together
//!
//! `subjects` lists who gets a certificate: the frontends, the catalog, each replica, the operator and the monitor.
//! `issue` signs the certificates, and `files` writes them. `rotate` replaces the CA itself, and `show`
//! lists the expiry dates. `bazaar setup` and `bazaar cluster start --secure` use the same code.
//!
//! # Invariants
//!
//! - `init` never overwrites a file.
//! - `renew` keeps the hosts of the old certificates, and signs only with a CA that `ca.pem` contains.
//! - All new files are written in full before the first old file is replaced.
//! - A command that replaces files locks their directory, so that a key and its certificate come from the same run.
//!
//! # Example: replacing the CA A with B
//!
//! ```text
//! command         ca.pem trusts   certificates are signed by
//! init            A               A
//! rotate trust    A and B         A
//! rotate sign     A and B         B
//! rotate retire   B               B
//! ```
//!
//! Processes with the files of adjacent rows accept each other, so
//! the cluster keeps trading while the operator copies the files of one step to all machines.
//!
//! Start at [`run`], then read `init` and `renew`.

pub(super) mod files;
pub(super) mod issue;
pub(super) mod rotate;
mod show;

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    time::SystemTime,
};

use anyhow::{Result, anyhow, bail};
use bazaar_protocol::{Address, config::ClusterConfig};
use bazaar_runtime::{security::tls::Identity, text_file};
use clap::{Args, Subcommand};
use rustls::pki_types::ServerName;
use serde::Serialize;

use self::{
    files::{Lock, NewFile},
    issue::Issuer,
};
use crate::{
    context::Context,
    output::{Report, hint},
};

pub(super) const CA: &str = "ca.pem";
pub(super) const CA_KEY: &str = "ca.key";
pub(super) const DAYS_DEFAULT: u32 = 365;

const EXAMPLES: &str = "\
Examples:
  bazaar certs init --dir certs          issue for the configured addresses
  bazaar certs init --host shop.example  also valid for this host name
  bazaar certs show                      list certificates with their expiry
  bazaar certs renew                     new keys and certificates, same CA
  bazaar certs rotate trust              start a CA rotation

For several machines, 'bazaar setup' creates and renews the certificates.";

const INIT_EXAMPLES: &str = "\
Examples:
  bazaar certs init
  bazaar certs init --dir certs --host shop.example --days 90";

const RENEW_EXAMPLES: &str = "\
Examples:
  bazaar certs renew --dir certs
  bazaar certs renew --dir certs --host 10.0.0.4    add a host

New certificates are valid for the hosts of the old ones. To drop a host, delete the process's .pem file first.";

const ROTATE_EXAMPLES: &str = "\
Examples:
  bazaar certs rotate trust --dir certs
  bazaar certs rotate sign --dir certs
  bazaar certs rotate retire --dir certs

Only 'sign' issues certificates, so only it uses --host and --days. After each step, copy the files to all \
machines and give the processes ten seconds to load them.";

const SHOW_EXAMPLES: &str = "\
Examples:
  bazaar certs show --dir certs";

#[derive(Debug, Clone, Args)]
#[command(after_help = EXAMPLES)]
pub struct CertsArgs {
    #[command(subcommand)]
    pub action: CertsAction,
}

#[derive(Debug, Clone, Subcommand)]
pub enum CertsAction {
    /// Create a CA, and a key and certificate for every process, for operators and for monitoring.
    #[command(after_help = INIT_EXAMPLES)]
    Init(IssueArgs),
    /// Replace all keys and certificates, signed by the same CA.
    #[command(after_help = RENEW_EXAMPLES)]
    Renew(IssueArgs),
    /// Rotate the CA in three steps, without downtime.
    #[command(after_help = ROTATE_EXAMPLES)]
    Rotate {
        /// Rotation step to run.
        step: rotate::Step,
        #[command(flatten)]
        args: IssueArgs,
    },
    /// List the certificates and when they expire.
    #[command(after_help = SHOW_EXAMPLES)]
    Show(DirectoryArgs),
}

#[derive(Debug, Clone, Args)]
pub struct DirectoryArgs {
    /// Key and certificate directory.
    #[arg(long, default_value = "certs", value_name = "DIR")]
    pub dir: PathBuf,
}

#[derive(Debug, Clone, Args)]
pub struct IssueArgs {
    #[command(flatten)]
    pub directory: DirectoryArgs,
    /// Additional host name or IP address of the processes. Can be repeated.
    #[arg(long = "host", value_name = "NAME", value_parser = parse_host)]
    pub hosts: Vec<String>,
    /// Days until the certificates expire. The CA is valid for ten years.
    #[arg(long, default_value_t = DAYS_DEFAULT, value_name = "DAYS")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=3_650))]
    pub days: u32,
}

/// Parses a host of a certificate. TLS clients would never match any other text.
fn parse_host(text: &str) -> Result<String, &'static str> {
    match ServerName::try_from(text.strip_prefix("*.").unwrap_or(text)) {
        Ok(_) => Ok(text.to_owned()),
        Err(_) => Err("expected one ASCII host name or IP address, without a scheme, port or brackets"),
    }
}

/// The holder of a certificate, and the host names and IP addresses for which the certificate is valid.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Subject {
    pub(super) identity: Identity,
    pub(super) hosts: BTreeSet<String>,
}

impl Subject {
    /// Adds the hosts of the old certificate, if that file exists. Otherwise a renewal would drop the hosts that an
    /// earlier command added with `--host`, and connections to those hosts would fail.
    fn keep_hosts(&mut self, certificate: &Path) -> Result<()> {
        if certificate.exists() {
            let own = self.identity.dns_name();
            self.hosts.extend(issue::names_of_file(certificate)?.into_iter().filter(|name| *name != own));
        }
        Ok(())
    }
}

/// Runs `bazaar certs`: creates, renews or lists the certificates, or runs one CA rotation step.
pub fn run(context: &Context, args: &CertsArgs) -> Result<()> {
    let _lock = match &args.action {
        CertsAction::Init(args) | CertsAction::Renew(args) | CertsAction::Rotate { args, .. } => {
            Some(Lock::take(&args.directory.dir)?)
        }
        CertsAction::Show(_) => None,
    };
    match &args.action {
        CertsAction::Init(args) if is_complete(&context.cluster()?, args) => {
            show::run(context, &args.directory.dir)?;
            crate::output::terminal::print_note("all certificates already exist; nothing changed");
        }
        CertsAction::Init(args) => context.printer.print(&init(&context.cluster()?, args)?),
        CertsAction::Renew(args) => context.printer.print(&renew(&context.cluster()?, args)?),
        CertsAction::Rotate { step, args } => {
            let config = context.cluster()?;
            step.apply(&args.directory.dir.join(CA_KEY), &args.directory.dir.join(CA))?;
            match step {
                rotate::Step::Sign => context.printer.print(&renew(&config, args)?),
                _ => context.printer.print(&show::read(&args.directory.dir, SystemTime::now())?),
            }
            step.finish(&args.directory.dir.join(CA_KEY))?;
            crate::output::terminal::print_note(step.hint());
        }
        CertsAction::Show(args) => show::run(context, &args.dir)?,
    }
    Ok(())
}

/// Gives every configured process a new certificate. Creates the CA if `dir` has none.
pub(super) fn provide(config: &ClusterConfig, dir: &Path) -> Result<()> {
    let _lock = Lock::take(dir)?;
    let args = local_args(dir);
    if dir.join(CA_KEY).exists() {
        renew(config, &args)?;
    } else {
        init(config, &args)?;
    }
    Ok(())
}

/// Whether `dir` has all that [`provide`] would issue for this configuration.
pub(super) fn is_provided(config: &ClusterConfig, dir: &Path) -> bool {
    is_complete(config, &local_args(dir))
}

/// How to issue the certificates of a local cluster.
fn local_args(dir: &Path) -> IssueArgs {
    // A frontend that listens on all addresses has no host name in the configuration. Local clients reach it through
    // loopback, so make the certificates valid for the loopback names too.
    let hosts = ["localhost", "127.0.0.1", "::1"].map(str::to_owned).to_vec();
    IssueArgs { directory: DirectoryArgs { dir: dir.to_owned() }, hosts, days: DAYS_DEFAULT }
}

/// Whether `init` would be a no-op: the CA exists, and every subject has a key and a certificate for all
/// its hosts.
fn is_complete(config: &ClusterConfig, args: &IssueArgs) -> bool {
    let dir = &args.directory.dir;
    let exists = |subject: &Subject| {
        let names = issue::names_of_file(&certificate_of(dir, subject.identity));
        names.is_ok_and(|names| names.is_superset(&subject.hosts))
            && dir.join(format!("{}.key", subject.identity)).exists()
    };
    dir.join(CA).exists() && subjects(config, &args.hosts).iter().all(exists)
}

/// Creates a CA, and a key and a certificate for every subject. Fails if one of the files exists.
fn init(config: &ClusterConfig, args: &IssueArgs) -> Result<Issued> {
    let dir = &args.directory.dir;
    let subjects = subjects(config, &args.hosts);
    if dir.join(CA_KEY).exists() {
        bail!(
            "{} already has a CA; to replace its certificates or add a --host, use: {}",
            dir.display(),
            hint::certs("renew", dir)
        );
    }
    let issuer = Issuer::new()?;
    let ca =
        [NewFile::secret(dir.join(CA_KEY), issuer.key_pem()), NewFile::public(dir.join(CA), issuer.certificate_pem()?)];
    let files: Vec<NewFile> = ca.into_iter().chain(issue_all(&issuer, dir, &subjects, args.days)?).collect();
    files::create(dir, &files)?;
    Ok(Issued { has_new_ca: true, ..Issued::new(dir, &subjects) })
}

/// Replaces the key and the certificate of every subject, and signs with the existing CA.
fn renew(config: &ClusterConfig, args: &IssueArgs) -> Result<Issued> {
    let dir = &args.directory.dir;
    let key = dir.join(CA_KEY);
    let pem = text_file::read(&key, text_file::SETTINGS).map_err(|error| {
        let setup = hint::quoted("setup");
        if matches!(dir.join(CA).try_exists(), Ok(false)) {
            let next = format!("choose the certificate directory with --dir, or renew bundles with {setup}");
            return anyhow!("there is no CA in {}; {next}", dir.display());
        }
        anyhow!(
            "cannot read the CA's key {}: {}; put it back for this command, or renew bundles with {setup}; if it is \
             lost, rotate the CA, starting with: {}",
            key.display(),
            error.root_cause(),
            hint::certs("rotate trust", dir)
        )
    })?;
    let mut subjects = subjects(config, &args.hosts);
    for subject in &mut subjects {
        subject.keep_hosts(&certificate_of(dir, subject.identity))?;
    }
    files::replace(&issue_all(&Issuer::trusted_by(&pem, &dir.join(CA))?, dir, &subjects, args.days)?)?;
    Ok(Issued::new(dir, &subjects))
}

/// Creates a key and a certificate for each subject, valid for `days` days. Returns them as files for the directory
/// `dir`, without writing them.
fn issue_all(issuer: &Issuer, dir: &Path, subjects: &[Subject], days: u32) -> Result<Vec<NewFile>> {
    let mut files = Vec::with_capacity(2 * subjects.len());
    for subject in subjects {
        let (certificate, key) = issuer.issue(subject, days)?;
        files.push(NewFile::secret(dir.join(format!("{}.key", subject.identity)), key));
        files.push(NewFile::public(certificate_of(dir, subject.identity), certificate));
    }
    Ok(files)
}

/// The path of the certificate of `identity` in the directory `dir`.
fn certificate_of(dir: &Path, identity: Identity) -> PathBuf {
    dir.join(format!("{identity}.pem"))
}

/// Lists who gets a certificate: all configured processes, the operator and the monitor. The certificate of a
/// process is valid for its configured addresses and for `more_hosts`. Wildcard addresses such as 0.0.0.0 are skipped,
/// because clients cannot connect to them.
fn subjects(config: &ClusterConfig, more_hosts: &[String]) -> Vec<Subject> {
    let subject = |identity, addresses: &[Address]| {
        let mut hosts: BTreeSet<String> = more_hosts.iter().cloned().collect();
        let reachable = addresses.iter().filter(|address| !address.ip().is_some_and(|ip| ip.is_unspecified()));
        hosts.extend(reachable.map(|address| address.host().to_owned()));
        if addresses.iter().any(|address| address.ip().is_some_and(|ip| ip.is_loopback())) {
            hosts.insert("localhost".to_owned());
        }
        Subject { identity, hosts }
    };
    let frontend = &config.frontend;
    let of_frontend = [frontend.public, frontend.internal, frontend.admin].map(Address::from);
    let of_catalog = [config.catalog.service.clone()];
    let mut all = vec![subject(Identity::Frontend, &of_frontend), subject(Identity::Catalog, &of_catalog)];
    all.extend(config.replicas.iter().map(|replica| {
        let addresses = [&replica.service, &replica.peers, &replica.admin].map(Clone::clone);
        subject(Identity::Replica(replica.id), &addresses)
    }));
    all.extend([Identity::Operator, Identity::Monitor].map(|identity| Subject { identity, hosts: BTreeSet::new() }));
    all
}

/// The report of `init` and `renew`.
#[derive(Debug, Serialize)]
struct Issued {
    dir: PathBuf,
    processes: Vec<String>,
    #[serde(skip)]
    has_new_ca: bool,
}

impl Issued {
    /// Creates the report on the certificates of `subjects`.
    fn new(dir: &Path, subjects: &[Subject]) -> Self {
        let processes = subjects.iter().map(|subject| subject.identity.to_string()).collect();
        Self { dir: std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned()), processes, has_new_ca: false }
    }
}

impl Report for Issued {
    fn to_text(&self, _colour: bool) -> String {
        let dir = self.dir.display();
        let processes = self.processes.join(", ");
        if !self.has_new_ca {
            return format!(
                "replaced the keys and certificates of {processes} in {dir}\n\
                 running processes load them within seconds"
            );
        }
        format!(
            "created a CA, and keys and certificates for {processes}, in {dir}\n\n\
             Add this to cluster.toml, then restart all processes:\n\n\
             [tls]\nca = \"{dir}/{CA}\"\n\
             certificate = \"{dir}/{{process}}.pem\"\nkey = \"{dir}/{{process}}.key\"\n\n\
             Move {dir}/{CA_KEY} to a safe place: anybody who has it can create valid certificates."
        )
    }
}

#[cfg(test)]
mod tests;
