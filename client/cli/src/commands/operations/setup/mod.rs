//! `bazaar setup`: writes all files for a multi-machine cluster.
//!
//! Every host needs the same configuration, but only its own private keys. So the command writes one directory, called
//! a *bundle*, for each recipient. For example, `bazaar setup 10.0.0.1 10.0.0.2 10.0.0.3` creates:
//!
//! ```text
//! bundles/operator/   cluster.toml, the tokens and stocks, and the operator's credentials
//! bundles/host-1/     copies of the configuration, this host's certificates, and an install script
//! bundles/host-2/     the same for the second host, and so on
//! bundles/monitor/    a certificate for Prometheus
//! bundles/deploy      the operator's script, which installs the bundles over SSH
//! bundles/hosts       the list of hosts for that script
//! ```
//!
//! The first run creates the CA and the operator's bundle, which the operator may edit afterwards.
//! Every run derives the other bundles from these two. The CA's key is in no bundle, so no host can issue
//! certificates.
//!
//! Start at the function `setup`. `bundles.rs` derives the bundles, and `hosts.rs` validates host names.

mod bundles;
pub(super) mod hosts;

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};

use anyhow::{Result, bail};
use bazaar_protocol::Address;
use bazaar_runtime::security::auth::tokens::Permission;
use bazaar_shop::KeyScope;
use clap::Args;
use serde::Serialize;

pub(super) use self::bundles::{LISTEN_ENVIRONMENT, REVISIONS};
use self::{
    bundles::{Bundle, CONFIG, DEPLOY, Materials, OPERATOR, STOCKS, TOKENS},
    hosts::{Host, parse_network},
};
use super::{
    certs::{
        CA, CA_KEY,
        files::{self, Lock, NewFile},
        issue::Issuer,
        rotate::Step,
    },
    tokens::{self, NewArgs},
};
use crate::{
    api::operator::{OPERATOR_FILE, OperatorConfig},
    context::Context,
    output::{
        Report,
        exit::{CliError, Exit},
        hint,
    },
};

const EXAMPLES: &str = "\
Examples:
  bazaar setup 10.0.0.1 10.0.0.2 10.0.0.3 --allow 10.0.0.9,203.0.113.0/24
  bazaar setup 10.0.0.1=a.example 10.0.0.2=b.example 10.0.0.3=c.example
  bazaar setup --rotate trust

Each host runs a replica and a frontend; the first also runs the catalog. The 'monitor' bundle has a certificate for \
Prometheus, which can only read metrics. Existing keys and tokens are kept, except with --rotate.

The bundles/deploy script installs the bundles, and rolls out changes and upgrades. See its --help.";

const SECURITY: &str = r#"[tls]
ca = "certs/ca.pem"
certificate = "certs/{process}.pem"
key = "certs/{process}.key"

[auth]
tokens = "tokens.toml"
"#;

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct SetupArgs {
    /// Name or IP address at which the other hosts reach each host. If clients and operators use another one, add it
    /// after '='.
    #[arg(value_name = "HOST[=PUBLIC]")]
    hosts: Vec<Host>,
    /// Addresses or networks of operators and monitoring. A firewall closes the internal ports to all but these and the
    /// hosts [default: no firewall; the ports still require a certificate].
    #[arg(long, value_name = "NETWORK,...", value_delimiter = ',', value_parser = parse_network, requires = "hosts")]
    allow: Vec<String>,
    /// Bundle directory.
    #[arg(long, default_value = "bundles", value_name = "DIR")]
    dir: PathBuf,
    /// Run one step of rotating the CA and all keys. Install the bundles after each step.
    #[arg(long, value_name = "STEP", conflicts_with = "hosts")]
    rotate: Option<Step>,
}

/// Runs `bazaar setup`, and prints how to install the bundles.
pub fn run(context: &Context, args: &SetupArgs) -> Result<()> {
    context.printer.print(&setup(args)?);
    args.rotate.map(Step::hint).into_iter().for_each(crate::output::terminal::print_note);
    Ok(())
}

/// Creates the operator's bundle if it is new, runs a key rotation step if requested, and then writes all
/// other bundles.
fn setup(args: &SetupArgs) -> Result<SetupReport> {
    let operator = args.dir.join(OPERATOR);
    let config = operator.join(CONFIG);
    let is_new = !args.hosts.is_empty();
    let shown = config.display();
    if is_new {
        must_be_distinct(&args.hosts)?;
        // Only a directory that exists can be locked.
        files::create_private_dir(&operator)?;
    }
    // The deploy script locks the whole directory, and then runs this command.
    let _lock = Lock::take(&operator)?;
    match (is_new, config.exists()) {
        (true, false) => create(args)?,
        (false, true) => {}
        (true, true) if is_rerun(args, &config) => {}
        (true, true) => {
            let next = format!(
                "edit it and run {} without hosts, or choose another --dir for a new cluster",
                hint::quoted("setup")
            );
            bail!(CliError::new(Exit::Usage, format!("{shown} already exists; {next}")))
        }
        (false, false) => {
            let next = "specify the hosts of a new cluster, or the --dir of existing bundles";
            bail!(CliError::new(Exit::Usage, format!("{shown} does not exist; {next}")))
        }
    }
    if let Some(step) = args.rotate {
        // Read the operator's files only to validate them before anything changes.
        Materials::read(&args.dir)?;
        step.apply(&args.dir.join(CA_KEY), &operator.join("certs").join(CA))?;
    }
    let hosts = Materials::read(&args.dir)?.write_bundles(args.rotate == Some(Step::Sign))?;
    args.rotate.map_or(Ok(()), |step| step.finish(&args.dir.join(CA_KEY)))?;
    Ok(SetupReport { config, deploy: args.dir.join(DEPLOY), ca_key: args.dir.join(CA_KEY), hosts, is_new })
}

/// Whether this is a rerun of the first `bazaar setup`: the operator's existing files are exactly what these
/// arguments would create.
fn is_rerun(args: &SetupArgs, config: &Path) -> bool {
    let token = OperatorConfig::beside(config).ok().flatten().and_then(|operator| operator.token);
    let has = |file: &Path, text: String| std::fs::read_to_string(file).is_ok_and(|found| found == text);
    has(config, cluster_toml(&args.hosts))
        && has(&config.with_file_name(OPERATOR_FILE), operator_toml(args, &token.unwrap_or_default()))
}

/// Fails if two hosts share an address or a public name.
fn must_be_distinct(hosts: &[Host]) -> Result<()> {
    let mut seen = BTreeSet::new();
    for host in hosts {
        for name in [&host.address].into_iter().chain(&host.public).collect::<BTreeSet<_>>() {
            let is_new = seen.insert(name);
            if !is_new {
                bail!(CliError::new(Exit::Usage, format!("two hosts are called {name}; give each its own address")));
            }
        }
    }
    Ok(())
}

/// Creates the CA and the files that the operator may edit. Fails if one of them exists.
fn create(args: &SetupArgs) -> Result<()> {
    let issuer = Issuer::new()?;
    let scopes = vec![Permission::Admin, Permission::Trade];
    let token = tokens::made(&NewArgs { name: KeyScope::new(OPERATOR)?, scopes, account: None, days: None });
    let operator = args.dir.join(OPERATOR);
    let certs = operator.join("certs");
    let files = [
        NewFile::secret(args.dir.join(CA_KEY), issuer.key_pem()),
        NewFile::public(certs.join(CA), issuer.certificate_pem()?),
        NewFile::secret(operator.join(OPERATOR_FILE), operator_toml(args, &token.token)),
        NewFile::public(operator.join(TOKENS), token.entry),
        NewFile::public(operator.join(STOCKS), include_str!("../../../../../../config/stocks.toml").to_owned()),
        NewFile::public(operator.join(CONFIG), cluster_toml(&args.hosts)),
    ];
    files::create_private_dir(&certs)?;
    files::create(&args.dir, &files)
}

/// The text of `cluster.toml` for these hosts. Each host gets a replica, and the first also gets the catalog.
fn cluster_toml(hosts: &[Host]) -> String {
    let all = hosts.iter().flat_map(|host| [&host.address].into_iter().chain(&host.public));
    let any = bundles::wildcard(all.map(String::as_str));
    let catalog = Address::new(&hosts[0].address, 8087);
    let mut text = format!(
        "# Change this file in the operator's bundle, and run 'deploy install'.\n\n\
         {SECURITY}\n[frontend]\npublic = \"{any}:8080\"\nadmin = \"{any}:8082\"\n\n\
         [catalog]\nservice = \"{catalog}\"\n"
    );
    for (id, host) in (1..).zip(hosts) {
        text += &format!("\n[[replica]]\nid = {id}\n");
        for (listener, port) in [("service", 16006), ("peers", 16016), ("admin", 16026)] {
            text += &format!("{listener} = \"{}\"\n", Address::new(&host.address, port));
        }
    }
    text
}

/// The text of `operator.toml`, with the operator's token, the allowed networks and the public names of the hosts.
fn operator_toml(args: &SetupArgs, token: &str) -> String {
    let mut text = format!("# 'bazaar' reads this file together with cluster.toml.\ntoken = \"{token}\"\n");
    if !args.allow.is_empty() {
        text += &format!("\n# Who may reach the internal ports, besides the hosts.\nallow = {:?}\n", args.allow);
    }
    let line = |host: &Host| Some(format!("\"{}\" = \"{}\"\n", host.address, host.public.as_ref()?));
    let public: String = args.hosts.iter().filter_map(line).collect();
    if !public.is_empty() {
        text += &format!("\n# How clients and operators reach the hosts.\n[public]\n{public}");
    }
    text
}

/// The report of `bazaar setup`, which tells the operator how to install the bundles.
#[derive(Debug, Serialize)]
struct SetupReport {
    /// The operator's configuration.
    config: PathBuf,
    /// The operator's script.
    deploy: PathBuf,
    ca_key: PathBuf,
    hosts: Vec<Bundle>,
    /// Whether the user specified the hosts of a new cluster, as opposed to updating existing bundles.
    #[serde(skip)]
    is_new: bool,
}

impl Report for SetupReport {
    fn to_text(&self, _colour: bool) -> String {
        let deploy = quoted(&self.deploy);
        let config = quoted(&self.config);
        let count = self.hosts.len();
        let note = match count.is_multiple_of(2) {
            true => format!("Note: {count} hosts tolerate no more failures than {}.\n\n", count - 1),
            false => String::new(),
        };
        if !self.is_new {
            return format!("{note}Wrote the bundles. Install them with:\n\n  {deploy} install");
        }
        format!(
            "{note}Wrote the bundles. Put your own stocks into {} now, because only the first start reads that file. Then \
             deploy and create the cluster:\n\n  {deploy} install stock-bazaar_*.deb\n  bazaar --config {config} init\n\n\
             Keep a safe copy of the whole directory. Renewals need {}, and anybody who has it can create valid certificates.",
            self.config.with_file_name(STOCKS).display(),
            self.ca_key.display()
        )
    }
}

/// Quotes a path so that the user can paste it into a shell.
fn quoted(path: &Path) -> String {
    bazaar_protocol::text::shell_word(&path.to_string_lossy())
}

#[cfg(test)]
mod tests;
