//! A virtual network: one network namespace per host, joined by a bridge. Links between hosts can be cut or disturbed in
//! one or both directions. This needs Linux, root and `ip` (iproute2).

use std::{
    fmt::Write as _,
    fs,
    io::{ErrorKind, Write as _},
    net::{Ipv4Addr, SocketAddr},
    os::unix::fs::MetadataExt as _,
    path::Path,
    process::{Command, Stdio, id},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicUsize, Ordering},
    },
};

use anyhow::{Context, Result, ensure};
use bazaar_service::process::output::print_line;
use parking_lot::Mutex;

use super::shaper::{self, LinkCounts, LinkFault, Shaper};

/// Followed by the process id of the test.
const NAMESPACE_PREFIX: &str = "bazaar-";
const NAMESPACES: &str = "/run/netns";
/// The test itself. Its links are disturbed only if it is named.
pub const OBSERVER: Host = Host(254);
/// A hardware address that no host has: the bridge sends such a frame to all hosts, and each discards it.
const NOBODY: u8 = 255;
/// A connection that takes longer counts as cut.
const CONNECT_TIMEOUT_S: &str = "0.5";
const SUBNETS_TRIED: usize = 64;

/// Errors of a system that does not allow or support network namespaces.
const NOT_PERMITTED: [&str; 4] =
    ["Operation not permitted", "Permission denied", "Operation not supported", "Unknown device type"];

/// Counts the networks of this process, to give each a unique name.
static CREATED: AtomicUsize = AtomicUsize::new(0);

/// A host; the number is the last one of its IP address, 1 to 253.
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
/// To cut a link, the sender gets a wrong hardware address for the receiver, so packets disappear silently, as in a real
/// network. With an unreachable route the sender's system calls would fail at once.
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
    /// Creates a network with these hosts. Prints the reason and returns `None` if this machine does not allow that.
    pub fn create(hosts: &[Host]) -> Result<Option<Self>> {
        if let Some(reason) = reason_to_skip()? {
            return Ok(skipped(reason));
        }
        remove_leftovers();
        let number = CREATED.fetch_add(1, Ordering::Relaxed);
        let subnet = free_subnet(number)?;
        let name = format!("{NAMESPACE_PREFIX}{}-{number}", id());
        // From here on, dropping the network removes what exists of it.
        let mut network = Self { name, subnet, hosts: hosts.to_vec(), has_own_link: false, shaper: OnceLock::new() };
        if let Err(error) = network.create_first_link() {
            let message = format!("{error:#}");
            return if NOT_PERMITTED.iter().any(|text| message.contains(text)) {
                Ok(skipped(&message))
            } else {
                Err(error)
            };
        }
        network.create_bridge()?;
        for host in hosts {
            network.add_host(*host)?;
        }
        Ok(Some(network))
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

    /// Creates the bridge and connects the test to it.
    fn create_bridge(&self) -> Result<()> {
        let own = self.own_link();
        ip(&["-n", &self.bridge(), "-batch", "-"], "link add bridge type bridge\nlink set bridge up\n")?;
        self.attach(OBSERVER)?;
        ip(&["-batch", "-"], &self.settings(OBSERVER, &own)?)
    }

    fn add_host(&self, host: Host) -> Result<()> {
        let namespace = self.namespace(host);
        ip(&["netns", "add", &namespace], "")?;
        self.create_link(host, "eth0", Some(&namespace))?;
        self.attach(host)?;
        ip(&["-n", &namespace, "-batch", "-"], &format!("link set lo up\n{}", self.settings(host, "eth0")?))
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

    /// Commands that set a host's address, and the hardware addresses of all others: ARP is not used.
    fn settings(&self, host: Host, link: &str) -> Result<String> {
        let mut lines = format!("addr add {}/24 dev {link}\nlink set {link} up\n", self.address(host));
        for other in self.hosts.iter().copied().chain([OBSERVER]).filter(|other| *other != host) {
            writeln!(lines, "{}", self.neighbour(link, other, other.0))?;
        }
        Ok(lines)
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

    /// The command that runs a program on a host, for [`crate::process::Process::start_wrapped`].
    pub fn command_prefix(&self, host: Host) -> Vec<String> {
        ["ip", "netns", "exec"].map(str::to_owned).into_iter().chain([self.namespace(host)]).collect()
    }

    /// Drops all packets from one host to another. The other direction keeps working.
    pub fn cut(&self, from: Host, to: Host) -> Result<()> {
        self.route(from, &[to], |_| NOBODY)
    }

    /// Cuts all links between two groups of hosts, in both directions.
    pub fn partition(&self, these: &[Host], those: &[Host]) -> Result<()> {
        for this in these {
            for that in those.iter().filter(|that| *that != this) {
                self.cut(*this, *that)?;
                self.cut(*that, *this)?;
            }
        }
        Ok(())
    }

    /// Cuts a host off from all others, but not from the test.
    pub fn isolate(&self, host: Host) -> Result<()> {
        self.partition(&[host], &self.hosts)
    }

    /// Whether [`Self::disturb`] works on this machine. Prints the reason if not.
    pub fn can_disturb(&self) -> bool {
        let opened = fs::File::open("/dev/net/tun");
        if let Err(error) = &opened {
            print_line(format_args!("skipped: cannot open /dev/net/tun: {error}"));
        }
        opened.is_ok()
    }

    /// Gives each link between two groups of hosts a fault, in place of the one it had. Open connections are affected too.
    pub fn disturb(&self, these: &[Host], direction: Direction, those: &[Host], fault: LinkFault) -> Result<()> {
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
        // Only now, so that the fault begins on all links at the same moment.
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

    /// Whether packet filters can be set. Prints the reason if not.
    pub fn can_filter(&self) -> bool {
        let found = Command::new("nft").arg("--version").output().is_ok();
        if !found {
            print_line("skipped: nft not found (Debian: nftables)");
        }
        found
    }

    /// Replaces a host's packet filter (nftables). `chains` are the chains of one table; an empty text removes the filter.
    pub fn filter(&self, host: Host, chains: &str) -> Result<()> {
        let table = if chains.is_empty() { String::new() } else { format!("table ip chaos {{\n{chains}\n}}\n") };
        // Deleting fails if there is no table, so it is added first.
        let all = format!("add table ip chaos\ndelete table ip chaos\n{table}");
        run("nft", &self.in_namespace(host, &["nft", "-f", "-"]), &all).map(drop)
    }

    /// How many packets the counters of a host's filter have counted.
    pub fn filtered_packets(&self, host: Host) -> Result<u64> {
        let listed = run("nft", &self.in_namespace(host, &["nft", "list", "table", "ip", "chaos"]), "")?;
        let counts =
            listed.split("counter packets ").skip(1).filter_map(|rest| rest.split(' ').next()?.parse::<u64>().ok());
        Ok(counts.sum())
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
fn ip(arguments: &[&str], lines: &str) -> Result<()> {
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
    // The input fits into the pipe's buffer, so this does not block. If the program has exited, its own error is more useful.
    let _ = child.stdin.take().context("stdin is not piped")?.write_all(lines.as_bytes());
    let output = child.wait_with_output()?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{} failed: {}", words.join(" "), errors.trim());
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Why this machine cannot create a network, as far as can be known without trying.
fn reason_to_skip() -> Result<Option<&'static str>> {
    if fs::metadata("/proc/self")?.uid() != 0 {
        return Ok(Some("only root can"));
    }
    match Command::new("ip").arg("-Version").output() {
        Ok(_) => Ok(None),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Some("ip not found (Debian: iproute2)")),
        Err(error) => Err(error.into()),
    }
}

fn skipped<T>(reason: &str) -> Option<T> {
    print_line(format_args!("skipped: cannot create a virtual network: {reason}"));
    None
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
    let words = ["kill", "-KILL"].into_iter().chain(processes.split_whitespace());
    run("kill", &words.map(str::to_owned).collect::<Vec<_>>(), "").map(drop)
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
