//! A virtual network: one network namespace per host, joined by a bridge. Links between hosts can be cut or disturbed in
//! one or both directions. This needs Linux, root, `ip` (iproute2), `nft` (nftables) and `/dev/net/tun`.

use std::{
    fs,
    io::Write as _,
    net::{Ipv4Addr, SocketAddr},
    path::Path,
    process::{Command, Stdio, id},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicUsize, Ordering},
    },
};

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use rustix::process::geteuid;

use super::shaper::{self, LinkCounts, LinkFault, Shaper};
use crate::{
    Cluster, Name,
    process::{program, send_signal},
};

/// Followed by the process id of the test.
const NAMESPACE_PREFIX: &str = "bazaar-";
const NAMESPACES: &str = "/run/netns";
/// The test itself. Its links are disturbed only if it is named.
pub const OBSERVER: Host = Host(254);
/// A connection that takes longer counts as cut.
const CONNECT_TIMEOUT_S: &str = "0.5";
const SUBNETS_TRIED: usize = 64;

/// Counts the networks of this process, to give each a unique name.
static CREATED: AtomicUsize = AtomicUsize::new(0);

/// A host; the number is the last octet of its IP address, 1 to 253.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Host(pub u8);

/// Which packets a fault affects, seen from the hosts that are named first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    Out,
    In,
    Both,
}

/// Hosts that reach each other and the test. Dropping it removes them.
///
/// The packets of a faulty link pass through the [`shaper`]. It drops them silently, as a real network does. With an
/// unreachable route or a packet filter, the sender's system calls would fail immediately.
#[derive(Debug)]
pub struct Network {
    /// Prefix of the names of all namespaces.
    name: String,
    subnet: [u8; 3],
    hosts: Vec<Host>,
    /// Whether the link of the test exists.
    has_own_link: bool,
    /// Started when the first link is disturbed.
    shaper: OnceLock<Arc<Mutex<Shaper>>>,
}

impl Network {
    /// Creates a network with these hosts.
    pub fn create(hosts: &[Host]) -> Result<Self> {
        check_machine().context("cannot create a virtual network")?;
        remove_leftovers();
        let number = CREATED.fetch_add(1, Ordering::Relaxed);
        let subnet = free_subnet(number)?;
        let name = format!("{NAMESPACE_PREFIX}{}-{number}", id());
        // From here on, dropping the network cleans up a partial setup.
        let mut network = Self { name, subnet, hosts: hosts.to_vec(), has_own_link: false, shaper: OnceLock::new() };
        network.create_first_link().context("cannot create a network namespace with a link")?;
        network.create_bridge()?;
        network.connect_observer()?;
        for host in hosts {
            network.add_host(*host)?;
        }
        // ARP is not used. This tells every host the hardware addresses of the others.
        network.heal()?;
        Ok(network)
    }

    /// Creates the first namespace and the first link. If this succeeds, the system allows everything else.
    fn create_first_link(&mut self) -> Result<()> {
        let bridge = self.bridge();
        ip(&["netns", "add", &bridge], "")?;
        ip(&["netns", "exec", &bridge, "true"], "")?;
        self.create_link(OBSERVER, &self.own_link(), None)?;
        self.has_own_link = true;
        Ok(())
    }

    fn create_bridge(&self) -> Result<()> {
        ip(&["-n", &self.bridge(), "-batch", "-"], "link add bridge type bridge\nlink set bridge up\n")
    }

    /// Connects the test to the bridge.
    ///
    /// The test's link is in the machine's own namespace, so it must not have an address: whenever an address of the
    /// machine appears or disappears, Chromium aborts requests with `ERR_NETWORK_CHANGED`, including those of the
    /// browser tests that run in parallel. A local route lets the test send, receive and listen without one.
    fn connect_observer(&self) -> Result<()> {
        let link = self.own_link();
        let address = self.address(OBSERVER);
        let [a, b, c] = self.subnet;
        self.attach(OBSERVER)?;
        // Prevent a link-local IPv6 address. This fails if the kernel has no IPv6, and is then unnecessary.
        let _ = ip(&["link", "set", &link, "addrgenmode", "none"], "");
        let settings = format!(
            "link set {link} up\n\
             route add local {address} dev {link}\n\
             route add {a}.{b}.{c}.0/24 dev {link} src {address}\n"
        );
        ip(&["-batch", "-"], &settings)
    }

    fn add_host(&self, host: Host) -> Result<()> {
        let namespace = self.namespace(host);
        ip(&["netns", "add", &namespace], "")?;
        self.create_link(host, "eth0", Some(&namespace))?;
        self.attach(host)?;
        let settings = format!("link set lo up\naddr add {}/24 dev eth0\nlink set eth0 up\n", self.address(host));
        ip(&["-n", &namespace, "-batch", "-"], &settings)
    }

    /// Creates a pair of connected interfaces (veth): `link` in the host's namespace, the other end in the bridge's.
    fn create_link(&self, host: Host, link: &str, namespace: Option<&str>) -> Result<()> {
        let bridge = self.bridge();
        let port = bridge_port(host);
        let hardware = hardware(host.0);
        let command =
            ["link", "add", link, "address", &hardware, "type", "veth", "peer", "name", &port, "netns", &bridge];
        let prefix = namespace.map_or(vec![], |namespace| vec!["-n", namespace]);
        ip(&[&prefix[..], &command].concat(), "")
    }

    fn attach(&self, host: Host) -> Result<()> {
        ip(&["-n", &self.bridge(), "link", "set", &bridge_port(host), "master", "bridge", "up"], "")
    }

    fn neighbour(&self, link: &str, host: Host, hardware_address: u8) -> String {
        format!("neigh replace {} lladdr {} nud permanent dev {link}", self.address(host), hardware(hardware_address))
    }

    fn bridge(&self) -> String {
        format!("{}-bridge", self.name)
    }

    fn namespace(&self, host: Host) -> String {
        format!("{}-{}", self.name, host.0)
    }

    /// Name of the test's network interface. Interface names are short, and the subnet is unique.
    fn own_link(&self) -> String {
        format!("bazaar{}-{}", self.subnet[1], self.subnet[2])
    }

    pub fn address(&self, host: Host) -> Ipv4Addr {
        let [a, b, c] = self.subnet;
        Ipv4Addr::new(a, b, c, host.0)
    }

    /// The command that runs a binary on a host, for [`crate::process::Process::start_wrapped`].
    pub fn command_prefix(&self, host: Host) -> Vec<String> {
        ["ip", "netns", "exec"].map(str::to_owned).into_iter().chain([self.namespace(host)]).collect()
    }

    /// Drops all packets from one process to another. The other direction keeps working.
    pub fn cut(&self, from: Name, to: Name) -> Result<()> {
        self.disturb(&[from], Direction::Out, &[to], LinkFault::Silent)
    }

    /// Cuts all links between two groups of processes, in both directions.
    pub fn partition(&self, these: &[Name], those: &[Name]) -> Result<()> {
        self.disturb(these, Direction::Both, those, LinkFault::Silent)
    }

    /// Cuts a process off from all others, but not from the test.
    pub fn isolate(&self, name: Name) -> Result<()> {
        self.disturb_all(name, Direction::Both, LinkFault::Silent)
    }

    /// Injects a fault on all of a process's links, except the one to the test.
    pub fn disturb_all(&self, name: Name, direction: Direction, fault: LinkFault) -> Result<()> {
        self.disturb_hosts(&[Cluster::host(name)], direction, &self.hosts, fault)
    }

    /// Sets or replaces the fault on each link between two groups of processes. Open connections are affected too.
    pub fn disturb(&self, these: &[Name], direction: Direction, those: &[Name], fault: LinkFault) -> Result<()> {
        let hosts = |names: &[Name]| names.iter().copied().map(Cluster::host).collect::<Vec<_>>();
        self.disturb_hosts(&hosts(these), direction, &hosts(those), fault)
    }

    /// Like [`Self::disturb`], and can name the [`OBSERVER`].
    pub fn disturb_hosts(&self, these: &[Host], direction: Direction, those: &[Host], fault: LinkFault) -> Result<()> {
        let mut links: Vec<(Host, &[Host])> = Vec::new();
        if direction != Direction::In {
            links.extend(these.iter().map(|from| (*from, those)));
        }
        if direction != Direction::Out {
            links.extend(those.iter().map(|from| (*from, these)));
        }
        let shaper = self.shaper()?;
        for (from, receivers) in &links {
            self.route(*from, receivers, |_| shaper::ADDRESS)?;
        }
        // Only now, so that the fault starts on all links at the same moment.
        let mut shaper = shaper.lock();
        for (from, receivers) in links {
            receivers.iter().for_each(|to| shaper.set(from.0, to.0, fault));
        }
        Ok(())
    }

    fn shaper(&self) -> Result<&Mutex<Shaper>> {
        if let Some(shaper) = self.shaper.get() {
            return Ok(shaper);
        }
        let device = format!("{}s", self.own_link());
        let shaper = Arc::default();
        shaper::start(&device, Arc::clone(&shaper))?;
        ip(&["link", "set", &device, "netns", &self.bridge()], "")?;
        ip(&["-n", &self.bridge(), "link", "set", &device, "txqueuelen", "10000", "master", "bridge", "up"], "")?;
        Ok(self.shaper.get_or_init(|| shaper))
    }

    /// What was sent over disturbed links since the last [`Self::heal`].
    pub fn link_counts(&self) -> LinkCounts {
        self.shaper.get().map(|shaper| shaper.lock().counts).unwrap_or_default()
    }

    /// Restores all links.
    pub fn heal(&self) -> Result<()> {
        if let Some(shaper) = self.shaper.get() {
            *shaper.lock() = Shaper::default();
        }
        let all = [&self.hosts[..], &[OBSERVER]].concat();
        all.iter().try_for_each(|from| self.route(*from, &all, |to| to.0))
    }

    /// Replaces a host's packet filter (nftables). `chains` are the chains of one table; an empty string removes the
    /// filter.
    pub fn filter(&self, host: Host, chains: &str) -> Result<()> {
        let table = if chains.is_empty() { String::new() } else { format!("table ip chaos {{\n{chains}\n}}\n") };
        // Deleting fails if there is no table, so it is added first.
        let all = format!("add table ip chaos\ndelete table ip chaos\n{table}");
        run("nft", &self.in_namespace(host, &["nft", "-f", "-"]), &all).map(drop)
    }

    /// Whether a host can connect to an address.
    pub fn can_reach(&self, from: Host, to: SocketAddr) -> Result<bool> {
        let connect = format!("exec 3<>/dev/tcp/{}/{}", to.ip(), to.port());
        let words = self.in_namespace(from, &["timeout", CONNECT_TIMEOUT_S, "bash", "-c", &connect]);
        let status = Command::new(&words[0]).args(&words[1..]).stderr(Stdio::null()).status();
        Ok(status.context("cannot start ip")?.success())
    }

    fn in_namespace(&self, host: Host, command: &[&str]) -> Vec<String> {
        self.command_prefix(host).into_iter().chain(command.iter().map(|word| (*word).to_owned())).collect()
    }

    /// Sets the hardware address to which a host sends its packets for each of these receivers.
    fn route(&self, from: Host, receivers: &[Host], hardware_address: impl Fn(Host) -> u8) -> Result<()> {
        let lines = |link: &str| -> String {
            let others = receivers.iter().filter(|to| **to != from);
            others.map(|to| self.neighbour(link, *to, hardware_address(*to)) + "\n").collect()
        };
        if from == OBSERVER {
            ip(&["-batch", "-"], &lines(&self.own_link()))
        } else {
            ip(&["-n", &self.namespace(from), "-batch", "-"], &lines("eth0"))
        }
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        // Errors mean that it does not exist. A namespace is removed with its interfaces, but some time after its name. So the
        // test's own interface is deleted first, by name.
        if self.has_own_link {
            let _ = ip(&["link", "del", &self.own_link()], "");
        }
        for namespace in self.hosts.iter().map(|host| self.namespace(*host)).chain([self.bridge()]) {
            let _ = ip(&["netns", "del", &namespace], "");
        }
    }
}

/// The bridge's end of the link to a host.
fn bridge_port(host: Host) -> String {
    format!("host{}", host.0)
}

fn hardware(number: u8) -> String {
    format!("02:00:00:00:00:{number:02x}")
}

/// Runs `ip` with these lines as its input.
pub(super) fn ip(arguments: &[&str], lines: &str) -> Result<()> {
    ip_output(arguments, lines).map(drop)
}

fn ip_output(arguments: &[&str], lines: &str) -> Result<String> {
    let words: Vec<String> = ["ip"].iter().chain(arguments).map(|word| (*word).to_owned()).collect();
    run("ip", &words, lines)
}

/// Runs a command with these lines as its input. `program` is its name in errors.
fn run(program: &str, words: &[String], lines: &str) -> Result<String> {
    let mut child = Command::new(&words[0])
        .args(&words[1..])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .with_context(|| format!("cannot start {program}"))?;
    // The input fits into the pipe's buffer, so this does not block. If the command has exited, its own error is more
    // useful.
    let _ = child.stdin.take().context("stdin is not piped")?.write_all(lines.as_bytes());
    let output = child.wait_with_output()?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{} failed: {}", words.join(" "), errors.trim());
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Checks the prerequisites of all faults up front, so that a long run fails fast.
fn check_machine() -> Result<()> {
    ensure!(geteuid().is_root(), "this needs root");
    program("ip").context("ip not found (Debian: iproute2)")?;
    program("nft").context("nft not found (Debian: nftables)")?;
    fs::File::open("/dev/net/tun").context("cannot open /dev/net/tun")?;
    Ok(())
}

/// A subnet that this machine has no route to.
fn free_subnet(number: usize) -> Result<[u8; 3]> {
    let first = usize::try_from(id())? * 7 + number;
    for candidate in first..first + SUBNETS_TRIED {
        let subnet = [10, 200 + u8::try_from(candidate / 256 % 50)?, u8::try_from(candidate % 256)?];
        let [a, b, c] = subnet;
        let range = format!("{a}.{b}.{c}.0/24");
        let inside = ip_output(&["-o", "route", "show", "table", "all", "root", &range], "")?;
        let around = ip_output(&["-o", "route", "show", "table", "all", "match", &range], "")?;
        if inside.is_empty() && around.lines().all(|route| route.starts_with("default")) {
            return Ok(subnet);
        }
    }
    anyhow::bail!("tried {SUBNETS_TRIED} subnets, and none is free")
}

fn kill_all_in(namespace: &str) -> Result<()> {
    let processes = ip_output(&["netns", "pids", namespace], "")?;
    for process in processes.split_whitespace() {
        // Fails if the process has exited meanwhile.
        let _ = send_signal(process.parse()?, "KILL");
    }
    Ok(())
}

/// Removes the namespaces of tests that were killed, and the processes in them.
fn remove_leftovers() {
    let Ok(namespaces) = fs::read_dir(NAMESPACES) else { return };
    for name in namespaces.filter_map(|entry| entry.ok()?.file_name().into_string().ok()) {
        let owner = name.strip_prefix(NAMESPACE_PREFIX).and_then(|rest| rest.split('-').next()?.parse::<u32>().ok());
        if owner.is_some_and(|owner| !Path::new(&format!("/proc/{owner}")).exists()) {
            // Fails if another test has removed it.
            let _ = kill_all_in(&name);
            let _ = ip(&["netns", "del", &name], "");
        }
    }
}
