//! Parses the parts of `compose.yaml` and the `Dockerfile` that affect container startup.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
};

use anyhow::{Context, Result, ensure};
use bazaar_harness::project;
use serde::Deserialize;

#[derive(Debug, Deserialize)]
pub(crate) struct Compose {
    pub(crate) services: BTreeMap<String, Service>,
}

#[derive(Debug, Clone, Deserialize)]
pub(crate) struct Service {
    /// If there are any, `up` does not start the service.
    #[serde(default)]
    pub(crate) profiles: Vec<String>,
    pub(crate) command: Vec<String>,
    /// In addition to the image's environment.
    #[serde(default)]
    pub(crate) environment: BTreeMap<String, String>,
    /// `NAME:TARGET`, or only the target of an anonymous volume.
    #[serde(default)]
    pub(crate) volumes: Vec<String>,
    /// `ADDRESS:PORT:CONTAINER_PORT`.
    #[serde(default)]
    pub(crate) ports: Vec<String>,
    #[serde(default)]
    pub(crate) depends_on: BTreeMap<String, Dependency>,
    pub(crate) healthcheck: Option<HealthCheck>,
}

#[derive(Debug, Clone, Deserialize)]
pub(crate) struct Dependency {
    /// `service_started` or `service_completed_successfully`.
    pub(crate) condition: String,
}

#[derive(Debug, Clone, Deserialize)]
pub(crate) struct HealthCheck {
    /// `CMD`, the binary and its arguments.
    pub(crate) test: Vec<String>,
}

impl Compose {
    /// Reads `compose.yaml` with default variable values.
    pub(crate) fn load() -> Result<Self> {
        let text = fs::read_to_string(project().join("compose.yaml")).context("cannot read compose.yaml")?;
        serde_saphyr::from_str(&interpolate(&text)?).context("cannot parse compose.yaml")
    }

    /// The services in dependency order.
    pub(crate) fn in_order(&self) -> Result<Vec<&str>> {
        let mut order: Vec<&str> = vec![];
        while order.len() < self.services.len() {
            let started: BTreeSet<&str> = order.iter().copied().collect();
            let next = self.services.iter().find(|(name, service)| {
                !started.contains(name.as_str())
                    && service.depends_on.keys().all(|other| started.contains(other.as_str()))
            });
            order.push(next.context("the services have a circular or missing dependency")?.0);
        }
        order.retain(|name| self.services[*name].profiles.is_empty());
        Ok(order)
    }

    /// Whether another service waits for this one to exit.
    pub(crate) fn is_one_shot(&self, name: &str) -> bool {
        self.services.values().any(|service| {
            service.depends_on.get(name).is_some_and(|other| other.condition == "service_completed_successfully")
        })
    }
}

/// Replaces `${NAME:-default}` with its default.
fn interpolate(text: &str) -> Result<String> {
    let mut parts = text.split("${");
    let mut whole = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (variable, rest) = part.split_once('}').context("a variable has no closing brace")?;
        let (_, default) = variable.split_once(":-").context("a variable has no default")?;
        whole += default;
        whole += rest;
    }
    Ok(whole)
}

/// What the last stage of the `Dockerfile` defines for every container.
#[derive(Debug)]
pub(crate) struct Image {
    pub(crate) environment: BTreeMap<String, String>,
    /// `UID:GID`.
    pub(crate) user: String,
    /// The working directory.
    pub(crate) directory: String,
    /// Directories owned by the user. A volume mounted on one inherits that owner.
    pub(crate) own_directories: Vec<String>,
    /// The world-readable configuration files, as checkout path and image path.
    pub(crate) files: [(String, String); 2],
}

impl Image {
    pub(crate) fn load() -> Result<Self> {
        let text = fs::read_to_string(project().join("Dockerfile")).context("cannot read the Dockerfile")?;
        let text = text.replace("\\\n", " ");
        let last = text.rsplit("\nFROM ").next().context("the Dockerfile has no stage")?;
        let line = |word: &str| {
            let found = last.lines().find_map(|line| line.strip_prefix(word)?.strip_prefix(' '));
            found.map(str::to_owned).with_context(|| format!("the Dockerfile has no {word}"))
        };
        let variables = line("ENV")?;
        let environment: BTreeMap<String, String> = variables
            .split_whitespace()
            .filter_map(|pair| pair.split_once('='))
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect();
        ensure!(!environment.is_empty(), "the Dockerfile sets no environment");
        // The Debian package provides the working directory and the stocks.
        let directory = line("WORKDIR")?;
        let stocks = ("config/stocks.toml".into(), "/etc/bazaar/stocks.toml".into());
        let created = line("RUN install --directory --owner=bazaar --group=bazaar")?;
        let own_directories = created.split(' ').chain([directory.as_str()]).map(str::to_owned).collect();
        let copied = line("COPY --chmod=644")?;
        let (source, target) = copied.split_once(' ').context("COPY has no target")?;
        let files = [stocks, (source.into(), target.into())];
        Ok(Self { environment, user: line("USER")?, directory, own_directories, files })
    }
}
