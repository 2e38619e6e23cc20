//! Fuzzes the small files in a replica's data directory. A corrupt one must prevent startup, and no other file may be
//! deleted because of it.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::LazyLock,
};

use bazaar_order_raft::{
    membership::identity::Identity,
    raft::{
        data_dir::{DATA_FORMAT, DATA_KIND},
        types::Member,
    },
    state_machine::snapshot::Generations,
};
use bazaar_protocol::api::{BootstrapPlan, InitialMember};
use bazaar_runtime::storage::data_dir::DataDir;
use tempfile::TempDir;

use super::{member, selected, with_selector};

/// `identity.json`, `BAZAAR` and `state/CURRENT`.
const KINDS: usize = 3;
const REPLICA: u64 = 2;
/// Generations that exist when `CURRENT` is read.
const GENERATIONS: [&str; 3] = ["generation-1", "generation-2", "generation-10"];

/// The marker file as a replica writes it.
static INTACT_MARKER: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let directory = TempDir::new().expect("a temporary directory can be created");
    DataDir::write_marker(directory.path(), DATA_KIND, DATA_FORMAT).expect("the directory is writable");
    fs::read(directory.path().join("BAZAAR")).expect("it was written")
});

thread_local! {
    /// One directory for all runs, because creating it takes longer than everything else.
    static DIRECTORY: TempDir = TempDir::new().expect("a temporary directory can be created");
}

/// The first byte selects the file; the rest is its content at startup.
pub(crate) fn data_files(bytes: &[u8]) -> bool {
    let Some((kind, content)) = selected(bytes, KINDS) else { return false };
    let directory = DIRECTORY.with(|directory| directory.path().to_owned());
    match kind {
        0 => identity(&directory.join("identity"), content),
        1 => marker(&directory.join("marker"), content),
        _ => current(&directory.join("root"), content),
    }
}

fn write(directory: &Path, file: &str, content: &[u8]) -> PathBuf {
    fs::create_dir_all(directory).expect("a directory can be created");
    let path = directory.join(file);
    fs::write(&path, content).expect("a file can be written");
    path
}

/// An accepted identity changes only its start count. A rejected file is not changed.
fn identity(directory: &Path, content: &[u8]) -> bool {
    let file = write(directory, "identity.json", content);
    let Ok(first) = Identity::establish(directory, REPLICA) else {
        assert_eq!(fs::read(&file).expect("it was written"), content, "a rejected identity is not changed");
        return false;
    };
    let before: Identity = serde_json::from_slice(content).expect("it was read from these bytes");
    assert_eq!(first, Identity { starts: first.starts, ..before.clone() });
    assert_eq!((first.replica_id, Some(first.starts)), (REPLICA, before.starts.checked_add(1)));
    let stored: Identity = serde_json::from_slice(&fs::read(&file).expect("it was written")).expect("just written");
    assert_eq!(stored, first);
    true
}

/// Only the exact kind and format are accepted.
fn marker(directory: &Path, content: &[u8]) -> bool {
    let file = write(directory, "BAZAAR", content);
    let accepted = DataDir::open(directory, DATA_KIND, DATA_FORMAT).is_ok();
    let without_checksum = format!("{DATA_KIND} format {DATA_FORMAT}\n");
    assert_eq!(accepted, content == *INTACT_MARKER || content == without_checksum.as_bytes());
    assert_eq!(accepted, DataDir::open_stopped(directory, DATA_KIND, DATA_FORMAT).is_ok());
    assert_eq!(fs::read(file).expect("it was written"), content, "the marker is not changed");
    accepted
}

/// If `CURRENT` names an existing generation, the others are deleted. Otherwise all are kept.
fn current(root: &Path, content: &[u8]) -> bool {
    let state = root.join("state");
    write(&state, "CURRENT", content);
    for generation in GENERATIONS {
        fs::create_dir_all(state.join(generation)).expect("a directory can be created");
    }
    let found = Generations::open(root).and_then(|generations| generations.current());
    let named = GENERATIONS.into_iter().find(|name| name.as_bytes() == content);
    assert_eq!(found.as_ref().ok(), named.map(|name| state.join(name)).as_ref());
    for generation in GENERATIONS {
        let kept = named.is_none_or(|named| named == generation);
        assert_eq!(state.join(generation).exists(), kept, "{generation}, while CURRENT names {named:?}");
    }
    found.is_ok()
}

/// A valid version of every file, and an identity before and after it joined a cluster.
pub(crate) fn data_file_seeds() -> Vec<Vec<u8>> {
    let cluster_id = || "bazaar-0123456789abcdef".to_owned();
    let Member { peers, service, admin } = member();
    let member = |id| InitialMember {
        id,
        incarnation: 0xabcd,
        service: service.clone(),
        peers: peers.clone(),
        admin: admin.clone(),
    };
    let members = [1, REPLICA].map(member).to_vec();
    let bootstrap_plan = Some(BootstrapPlan { cluster_id: cluster_id().parse().unwrap(), members });
    let joined = Identity {
        rejoins: false,
        cluster_id: Some(cluster_id().parse().unwrap()),
        replica_id: REPLICA,
        incarnation: 0xabcd,
        starts: 3,
        has_log: true,
        bootstrap_plan: None,
    };
    let waiting = Identity { cluster_id: None, has_log: false, bootstrap_plan, ..joined.clone() };
    let mut seeds: Vec<Vec<u8>> = [joined, waiting]
        .iter()
        .map(|identity| with_selector(0, &serde_json::to_vec_pretty(identity).expect("plain JSON")))
        .collect();
    seeds.push(with_selector(1, &INTACT_MARKER));
    seeds.extend(GENERATIONS.map(|generation| with_selector(2, generation.as_bytes())));
    seeds
}
