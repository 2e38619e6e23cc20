//! Finds the process that is in the way: the one that listens on a port, or has locked a file. It need not respond, so
//! a process that was suspended with Ctrl-Z is found too. All functions block.

use std::{fs, os::unix::fs::MetadataExt as _, path::Path};

use bazaar_protocol::Address;
use listeners::SocketState;

/// The pid of the process that listens at `address`. `None` if there is none, or if it belongs to another user.
pub fn of_address(address: &Address) -> Option<u32> {
    let overlaps =
        |ip: std::net::IpAddr| address.ip().is_none_or(|own| own == ip || own.is_unspecified() || ip.is_unspecified());
    let mut all = listeners::get_all().ok()?.into_iter().filter(|it| it.state == SocketState::Listen);
    all.find(|it| it.socket.port() == address.port() && overlaps(it.socket.ip())).map(|it| it.process.pid)
}

/// The pid of a process that has locked `file`. Only Linux tells.
pub fn of_lock(file: &Path) -> Option<u32> {
    // A line is like "1: FLOCK ADVISORY WRITE 4713 fe:00:1234 0 EOF", with the pid and then the device and the inode.
    let inode = format!(":{} ", file.metadata().ok()?.ino());
    let locks = fs::read_to_string("/proc/locks").ok()?;
    let mut pids = locks.lines().filter(|line| line.contains(&inode)).map(|line| line.split_whitespace().nth(4));
    // Another file system can have the same inode. The device does not tell, because on Btrfs it differs from `stat`'s.
    let pid = pids.next()??;
    pids.all(|other| other == Some(pid)).then(|| pid.parse().ok())?
}

/// Names the process with this `pid` in an error message.
pub fn name(pid: Option<u32>) -> String {
    pid.map_or("another process".into(), |pid| format!("another process (pid {pid})"))
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;
    use crate::testing::alone;

    /// A child of another test would hold copies of the sockets while it starts.
    #[test]
    fn a_port_is_occupied_by_a_listener_on_an_overlapping_address() {
        alone(async || {
            let own = Some(std::process::id());
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            let address = listener.local_addr().unwrap();
            // Another process may listen at the same port of another address.
            let is_own = |host, port| of_address(&Address::new(host, port)) == own;
            assert!(is_own("127.0.0.1", address.port()) && is_own("0.0.0.0", address.port()));
            assert!(!is_own("127.0.0.2", address.port()));
            let client = TcpStream::connect(address).unwrap();
            assert!(!is_own("127.0.0.1", client.local_addr().unwrap().port()));
        });
    }

    #[test]
    #[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs /proc")]
    fn a_file_is_occupied_by_the_process_that_has_locked_it() {
        let [locked, free] = [(); 2].map(|()| tempfile::NamedTempFile::new().unwrap());
        let handles = [locked.reopen().unwrap(), locked.reopen().unwrap()];
        handles.iter().for_each(|handle| handle.lock_shared().unwrap());
        // The kernel's list can skip a line while other locks come and go.
        assert!((0..100).any(|_| of_lock(locked.path()) == Some(std::process::id())));
        assert_eq!([Some(47), None].map(name), ["another process (pid 47)", "another process"]);
        assert_ne!(of_lock(free.path()), Some(std::process::id()));
    }
}
