//! Derives the host bundles and all certificates from the operator's files.

use std::{
    fs,
    net::Ipv4Addr,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, anyhow, ensure};
use bazaar_protocol::{
    Address, ReplicaId,
    config::{ClusterConfig, ReplicaConfig, stocks_file::parse_stocks},
};
use bazaar_runtime::{
    process::start::{read_cluster_config, read_config_file},
    security::{
        auth::tokens::{Tokens, hash},
        tls::Identity,
    },
    text_file,
};
use rcgen::KeyPair;
use serde::Serialize;

use super::hosts::{parse_host, parse_network};
use crate::{
    api::operator::{OPERATOR_FILE, OperatorConfig},
    commands::operations::certs::{
        CA, CA_KEY, DAYS_DEFAULT, Subject,
        files::{self, NewFile},
        issue::{Issuer, new_key},
    },
};

/// The name of the operator's bundle and token.
pub(super) const OPERATOR: &str = "operator";
/// The name of the bundle for Prometheus.
pub(super) const MONITOR: &str = "monitor";
/// The operator's install script.
pub(super) const DEPLOY: &str = "deploy";
pub(super) const CONFIG: &str = "cluster.toml";
pub(super) const TOKENS: &str = "tokens.toml";
/// Has one line for each version of the operator's files, oldest first. A host keeps the list with which it was installed.
/// If its last line is missing from a copy of the bundles, that copy is out of date, and could revive a revoked token.
pub(crate) const REVISIONS: &str = "revisions";
/// The listen addresses of a host. Only a host that was installed from a bundle has this file.
pub(crate) const LISTEN_ENVIRONMENT: &str = "listen.environment";
pub(super) const STOCKS: &str = "stocks.toml";

/// The directory of files that is to be installed on one host.
#[derive(Debug, Serialize)]
pub(super) struct Bundle {
    pub(super) id: ReplicaId,
    /// How the operator reaches the host.
    pub(super) host: String,
    pub(super) dir: PathBuf,
}

/// The inputs to the bundles: the CA and the operator's files, all validated.
pub(super) struct Materials {
    dir: PathBuf,
    issuer: Issuer,
    config: ClusterConfig,
    operator: OperatorConfig,
    /// Whether to replace the private keys that already exist in the bundles.
    new_keys: bool,
}

impl Materials {
    /// Reads and validates the CA's key and the operator's bundle in `dir`.
    pub(super) fn read(dir: &Path) -> Result<Self> {
        let path = |name| dir.join(OPERATOR).join(name);
        let shown = |name| path(name).display().to_string();
        let key = read_config_file(&dir.join(CA_KEY))
            .map_err(|error| anyhow!("{error:#}; it signs the certificates, so put it back first"))?;
        let operator = OperatorConfig::beside(&path(CONFIG))?;
        let source = Self {
            dir: dir.to_owned(),
            new_keys: false,
            issuer: Issuer::trusted_by(&key, &path("certs").join(CA))?,
            config: read_cluster_config(&path(CONFIG))?,
            operator: operator.with_context(|| format!("{} is missing; put it back first", shown(OPERATOR_FILE)))?,
        };
        source.check_hosts().with_context(|| shown(CONFIG))?;
        source.check_operator().with_context(|| shown(OPERATOR_FILE))?;
        Tokens::parse(&read_config_file(&path(TOKENS))?).with_context(|| shown(TOKENS))?;
        parse_stocks(&text_file::read(path(STOCKS), text_file::STOCKS)?).with_context(|| shown(STOCKS))?;
        Ok(source)
    }

    /// The host of each replica, as specified in `cluster.toml`.
    fn hosts(&self) -> impl Iterator<Item = &str> {
        self.config.replicas.iter().map(|replica| replica.service.host())
    }

    /// Checks that each replica has a valid, distinct host, and that the catalog runs on one of these hosts.
    fn check_hosts(&self) -> Result<()> {
        for ReplicaConfig { id, service, peers, admin } in &self.config.replicas {
            let host = service.host();
            parse_host(host).map_err(|why| anyhow!("replica {id}: {why}"))?;
            ensure!(
                peers.host() == host && admin.host() == host,
                "replica {id}: service, peers and admin have different hosts; use the same for all three"
            );
            let replicas = self.hosts().filter(|other| *other == host).count();
            ensure!(replicas == 1, "{replicas} replicas are on {host}; give each its own host");
        }
        let catalog = self.config.catalog.service.host();
        ensure!(self.hosts().any(|host| host == catalog), "catalog.service: expected a replica's host, got {catalog}");
        Ok(())
    }

    /// Checks the public host names and the allowed networks in `operator.toml`.
    fn check_operator(&self) -> Result<()> {
        for (address, public) in &self.operator.public {
            ensure!(self.hosts().any(|host| host == address), "public: expected a replica's host, got {address}");
            let plain = parse_host(public).map_err(|why| anyhow!("public: {why}"))?;
            ensure!(plain == *public, "public: write {public} as {plain}");
        }
        for network in &self.operator.allow {
            parse_network(network).map_err(|why| anyhow!("allow: {why}"))?;
        }
        Ok(())
    }

    /// Writes the bundles of all hosts and of the monitor, and the operator's script. It renews the operator's
    /// certificate. Existing private keys are kept, unless `new_keys` is set. Returns the bundles of the hosts.
    pub(super) fn write_bundles(mut self, new_keys: bool) -> Result<Vec<Bundle>> {
        self.new_keys = new_keys;
        // The operator and the monitor are only clients, so their certificates list no hosts (`&[]`).
        let mut files = self.credentials(&self.dir.join(OPERATOR), Identity::Operator, &[])?;
        let monitor = self.dir.join(MONITOR);
        files::create_private_dir(&monitor.join("certs"))?;
        files.push(self.copy(&format!("certs/{CA}"), &monitor)?);
        files.extend(self.credentials(&monitor, Identity::Monitor, &[])?);
        let revisions = self.revisions()?;
        files.push(NewFile::public(self.dir.join(REVISIONS), revisions.clone()));
        let mut bundles = Vec::new();
        let mut hosts = String::new();
        for replica in &self.config.replicas {
            let address = replica.service.host();
            let host = self.operator.public.get(address).map_or(address, String::as_str).to_owned();
            let bundle = Bundle { id: replica.id, host, dir: self.dir.join(format!("host-{}", replica.id)) };
            files::create_private_dir(&bundle.dir.join("certs"))?;
            files.extend(self.host_files(replica, &bundle)?);
            files.push(NewFile::public(bundle.dir.join(REVISIONS), revisions.clone()));
            hosts += &self.hosts_line(replica, &bundle);
            bundles.push(bundle);
        }
        files.push(NewFile::public(self.dir.join("hosts"), hosts));
        files.push(NewFile::script(self.dir.join(DEPLOY), include_str!("deploy.sh").to_owned()));
        files::replace(&files)?;
        Ok(bundles)
    }

    /// The text of [`REVISIONS`], with a new line if the operator's files have changed.
    fn revisions(&self) -> Result<String> {
        let names = [CONFIG, TOKENS, OPERATOR_FILE, &format!("certs/{CA}")];
        let texts: Result<String> =
            names.iter().map(|name| read_config_file(&self.dir.join(OPERATOR).join(name))).collect();
        let ending = format!(" {}\n", hash(&texts?));
        let file = self.dir.join(REVISIONS);
        let mut revisions = if file.exists() { read_config_file(&file)? } else { String::new() };
        if !revisions.ends_with(&ending) {
            // The hash alone is not enough: adding a token and revoking it restores earlier contents.
            revisions += &format!("{}{ending}", uuid::Uuid::now_v7());
        }
        Ok(revisions)
    }

    /// One line of the file `hosts`: the id, the host, and the URLs of its frontend and its catalog.
    fn hosts_line(&self, replica: &ReplicaConfig, Bundle { id, host, .. }: &Bundle) -> String {
        let catalog = Some(&self.config.catalog.service).filter(|catalog| catalog.host() == replica.service.host());
        let ports = [self.config.frontend.public.port()].into_iter().chain(catalog.map(Address::port));
        let urls: Vec<String> = ports.map(|port| format!("https://{}", Address::new(host, port))).collect();
        format!("{id} {host} {}\n", urls.join(" "))
    }

    /// Prepares the files of one host: configuration, install script, and a certificate for each of its processes. It
    /// also deletes the catalog's credentials from the bundle of a host that no longer runs the catalog.
    fn host_files(&self, replica: &ReplicaConfig, bundle: &Bundle) -> Result<Vec<NewFile>> {
        let dir = &bundle.dir;
        let copy = |name: &str| self.copy(name, dir);
        let has_catalog = self.config.catalog.service.host() == replica.service.host();
        let names = [replica.service.host(), &bundle.host];
        // A running process never drops a name from its certificate. The install script restarts it if this line
        // changes.
        let named = format!("# The certificates are for {}.\n", names.join(" and "));
        let mut files = vec![
            copy(CONFIG)?,
            copy(TOKENS)?,
            copy(&format!("certs/{CA}"))?,
            NewFile::public(dir.join(LISTEN_ENVIRONMENT), named + &self.listen_environment(replica, wildcard(names))),
            NewFile::script(dir.join("install"), self.install_script(replica, has_catalog)),
        ];
        files.extend(self.credentials(dir, Identity::Replica(replica.id), &names)?);

        // Clients on the host itself reach its frontend through loopback, so the certificate needs those names too.
        let mut frontend_names = [&names[..], &["localhost", "127.0.0.1", "::1"]].concat();
        frontend_names.extend(self.config.frontend.public_name.as_deref());
        files.extend(self.credentials(dir, Identity::Frontend, &frontend_names)?);

        if has_catalog {
            files.push(copy(STOCKS)?);
            files.extend(self.credentials(dir, Identity::Catalog, &names)?);
        } else {
            // The catalog may have moved to another host. Delete its old credentials, which this host must not keep.
            for old in ["certs/catalog.pem", "certs/catalog.key"].map(|name| dir.join(name)) {
                if old.exists() {
                    fs::remove_file(&old).with_context(|| format!("cannot remove {}", old.display()))?;
                }
            }
        }
        Ok(files)
    }

    /// Prepares a copy of the file `name` of the operator's bundle, to be written into the directory `bundle`.
    fn copy(&self, name: &str, bundle: &Path) -> Result<NewFile> {
        let limit = if name == STOCKS { text_file::STOCKS } else { text_file::SETTINGS };
        text_file::read(self.dir.join(OPERATOR).join(name), limit).map(|text| NewFile::public(bundle.join(name), text))
    }

    /// Prepares a new certificate for `identity`, valid for these `hosts`. It also prepares a new private key, if the
    /// bundle has none or all keys are being replaced.
    fn credentials(&self, bundle: &Path, identity: Identity, hosts: &[&str]) -> Result<Vec<NewFile>> {
        let path = bundle.join(format!("certs/{identity}.key"));
        let mut files = Vec::new();
        let key = if !self.new_keys && path.symlink_metadata().is_ok() {
            KeyPair::from_pem(&read_config_file(&path)?).with_context(|| format!("invalid key {}", path.display()))?
        } else {
            let key = new_key()?;
            files.push(NewFile::secret(path.clone(), key.serialize_pem()));
            key
        };
        let subject = Subject { identity, hosts: hosts.iter().map(ToString::to_string).collect() };
        files.push(NewFile::public(path.with_extension("pem"), self.issuer.sign(&subject, DAYS_DEFAULT, &key)?.pem()));
        Ok(files)
    }

    /// The text of `listen.environment`, whose variables make the replica and the catalog listen on the wildcard
    /// address `any`.
    fn listen_environment(&self, replica: &ReplicaConfig, any: &str) -> String {
        let mut text =
            "# Listen on all addresses: the host's name may resolve to loopback here, or to the address of a NAT.\n"
                .to_owned();
        for (listener, address) in [
            ("ORDER_SERVICE", &replica.service),
            ("ORDER_PEERS", &replica.peers),
            ("ORDER_ADMIN", &replica.admin),
            ("CATALOG_SERVICE", &self.config.catalog.service),
        ] {
            text += &format!("BAZAAR_{listener}={any}:{}\n", address.port());
        }
        text
    }

    /// Fills in the template `install.sh` for the host of this replica.
    fn install_script(&self, replica: &ReplicaConfig, has_catalog: bool) -> String {
        include_str!("install.sh")
            .replace("@ID@", &replica.id.to_string())
            .replace("@CATALOG@", if has_catalog { "catalog" } else { "" })
            .replace("@ALLOW@", &self.operator.allow.join(" "))
    }
}

/// Chooses the wildcard address on which to listen. If all `hosts` are IPv4 addresses, that is `0.0.0.0`. Otherwise it
/// is `[::]`, because a name may resolve to either IP version, and on Linux `[::]` accepts both.
pub(super) fn wildcard<'a>(hosts: impl IntoIterator<Item = &'a str>) -> &'static str {
    if hosts.into_iter().all(|host| host.parse::<Ipv4Addr>().is_ok()) { "0.0.0.0" } else { "[::]" }
}
