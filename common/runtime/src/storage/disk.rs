//! Reserves space on the data disk, so that a full disk does not crash the process.
//!
//! The reserve is a file that is allocated but never written, like CockroachDB's ballast, so other processes cannot use
//! it up. It is unlinked: when the process exits, its space is free for the next start.
//!
//! There is one rule for free space, `Space::needed`: beside the reserve, a margin for compactions must stay free. A
//! replica that starts, an upload, a backup and a recovery all follow it, so none of them can stop the trading.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};

use crate::telemetry::{
    process::require_space,
    warnings::{self, Topic},
};

const RESERVE_BYTES_MAX: u64 = 256 << 20;
/// The maximum number of bytes that one RocksDB compaction writes before it deletes its input, with our settings.
const COMPACTION_BYTES_MAX: u64 = 1 << 30;
/// With this much free space, even a large disk triggers no warning. It is enough for more than 20 million orders.
const PLENTY_BYTES: u64 = 5 << 30;
/// The minimum number of free inodes for a disk to count as having space. Each file takes one, and this many are enough
/// to flush both databases and to create a checkpoint.
const INODES_MIN: u64 = 64;
const PLENTY_INODES: u64 = 1_000;

/// How much space is left on a disk, from best to worst.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Room {
    #[default]
    Enough,
    /// Space is so low that the reserve was released. The freed space is for finishing work in progress.
    Reserve,
    /// Half of the freed reserve is used up too, or hardly any inodes are left. The rest is kept for flushes and
    /// backups.
    Exhausted,
}

/// The size and the free space of a file system in bytes, and its free inodes.
#[derive(Debug, Clone, Copy)]
struct Space {
    size: u64,
    free: u64,
    free_inodes: u64,
}

/// The state of the reserve file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reserve {
    /// The process has just started.
    Pending,
    Allocated,
    Released,
}

impl Space {
    /// Measures the file system that holds `directory`. Returns `None` if it does not report its size.
    fn of(directory: &Path) -> Option<Self> {
        let disk = rustix::fs::statvfs(directory).ok().filter(|disk| disk.f_blocks > 0)?;
        Some(Self {
            size: disk.f_blocks.saturating_mul(disk.f_frsize),
            free: disk.f_bavail.saturating_mul(disk.f_frsize),
            // File systems without a limit, such as Btrfs, report no inodes at all.
            free_inodes: if disk.f_files == 0 { u64::MAX } else { disk.f_favail },
        })
    }

    /// The size of the reserve in bytes: an eighth of the disk, up to [`RESERVE_BYTES_MAX`].
    fn reserve(self) -> u64 {
        RESERVE_BYTES_MAX.min(self.size / 8)
    }

    /// How many bytes must stay free in addition to the reserve, so that a database of `stored` bytes can still be
    /// compacted.
    fn margin(self, stored: u64) -> u64 {
        self.reserve() + stored.min(COMPACTION_BYTES_MAX)
    }

    /// How many bytes the file system must report as free, for a database of `stored` bytes to accept writes. Those of a
    /// reserve that is not allocated do not count.
    fn needed(self, stored: u64, reserve: Reserve) -> u64 {
        self.margin(stored)
            + match reserve {
                Reserve::Allocated => 0,
                Reserve::Pending => self.reserve(),
                // Without the extra quarter, the next few writes would release the reserve again.
                Reserve::Released => self.reserve() / 4 * 5,
            }
    }

    /// Classifies the free space for a database of `stored` bytes.
    fn room(self, stored: u64, reserve: Reserve) -> Room {
        if self.free_inodes < INODES_MIN / 2 {
            Room::Exhausted
        } else if self.free >= self.needed(stored, reserve) && self.free_inodes >= INODES_MIN {
            Room::Enough
        } else if reserve == Reserve::Allocated || self.free >= self.reserve() / 2 {
            Room::Reserve
        } else {
            Room::Exhausted
        }
    }

    /// Returns a warning if space or inodes are running low. It fires well before the reserve is needed.
    fn warning(self, stored: u64) -> Option<String> {
        if self.free_inodes < PLENTY_INODES {
            return Some(format!("only {} inodes are free on the disk; delete unrelated files", self.free_inodes));
        }
        let is_low = self.free < (2 * self.margin(stored) + self.reserve()).max(PLENTY_BYTES.min(self.size / 10));
        let [free, size] = [self.free, self.size].map(|bytes| bytes / 1_000_000);
        is_low.then(|| format!("only {free} of {size} MB are free on the disk; free up space or enlarge it"))
    }
}

/// The version of the table files that every RocksDB writes. A newer library raises its default, and the previous
/// release could then not read the files after a rollback. For the same reason, each database names its checksum and its
/// compression.
pub const TABLE_FORMAT: i32 = 6;
/// How many of its own diagnostic files (`LOG`) each RocksDB keeps.
pub const INFO_LOGS_KEPT: usize = 2;
/// RocksDB rotates its diagnostic log at this size. By default, it does so only when it is opened.
pub const INFO_LOG_BYTES_MAX: usize = 1 << 20;
/// A replica's flushes and compactions start the writeback of their file after this many bytes. By default, RocksDB
/// leaves all of a file, up to 64 MiB, to one final fsync, and the fsyncs of the Raft log queue behind it (ADR 0034).
pub const WRITEBACK_BYTES: u64 = 1 << 20;

/// Fails unless the disk of `directory` can take `bytes` more, and a replica with a database of `stored` bytes could then
/// still start on it and accept trades. This call blocks.
pub fn require_room(directory: &Path, bytes: u64, stored: u64) -> io::Result<()> {
    let Some(space) = Space::of(directory) else { return Ok(()) };
    // Some of the free space may be a reserve that a replica has released, which cannot be seen from here.
    require_space(directory, bytes.saturating_add(space.needed(stored, Reserve::Released)))
}

/// Warns if the disk of `directory` is nearly full. This is for a process that keeps no reserve. This call blocks.
pub fn warn_if_low(directory: &Path) {
    warnings::set(Topic::Disk, "", Space::of(directory).and_then(|space| space.warning(0)));
}

/// Whether a file system is mounted at `directory`. Such a directory cannot be renamed.
#[cfg(target_os = "linux")]
pub fn is_mount_point(directory: &Path) -> io::Result<bool> {
    use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};

    // Ask the kernel directly, because comparing device numbers would miss a bind mount within one disk.
    let status = statx(CWD, directory, AtFlags::empty(), StatxFlags::BASIC_STATS)?;
    Ok(status.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}

/// Whether a file system is mounted at `directory`. Such a directory cannot be renamed.
#[cfg(not(target_os = "linux"))]
pub fn is_mount_point(directory: &Path) -> io::Result<bool> {
    use std::os::unix::fs::MetadataExt;

    Ok(fs::metadata(directory)?.dev() != fs::metadata(directory.join(".."))?.dev())
}

/// Watches the disk of a data directory, and holds the reserve file while there is enough space.
#[derive(Debug)]
pub struct Disk {
    directory: PathBuf,
    reserve: Reserve,
    file: Option<File>,
}

impl Disk {
    /// Prepares to watch the disk of `directory`. The first [`Self::check`] allocates the reserve.
    pub fn new(directory: &Path) -> Self {
        Self { directory: directory.to_owned(), reserve: Reserve::Pending, file: None }
    }

    /// Measures and classifies the free space. Allocates the reserve if there is enough space, frees it if not, and
    /// updates the disk warning. `stored` is the size of the database in bytes. This call blocks.
    pub fn check(&mut self, stored: u64) -> Room {
        let Some(space) = Space::of(&self.directory) else { return Room::Enough };
        warnings::set(Topic::Disk, "", space.warning(stored));
        let room = space.room(stored, self.reserve);
        if room != Room::Enough {
            // Closing the reserve file frees its space, because the file is unlinked.
            self.file = None;
        } else if self.file.is_none() {
            self.file = self.allocate(space.reserve());
        }
        self.reserve = if self.file.is_some() { Reserve::Allocated } else { Reserve::Released };
        room
    }

    /// Creates the reserve: an open, unlinked file of `bytes` bytes.
    fn allocate(&self, bytes: u64) -> Option<File> {
        let path = self.directory.join("reserve");
        let file = File::create(&path).ok()?;
        fs::remove_file(path).ok()?;
        // Not every file system supports preallocation, so a failure is ignored. The free space margin still protects
        // against this process's writes.
        let _ = rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, bytes);
        Some(file)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_without_inodes_is_full() {
        let with = |free_inodes| Space { size: 1 << 40, free: 1 << 39, free_inodes };
        let rooms = [INODES_MIN, INODES_MIN - 1, 0].map(|inodes| with(inodes).room(0, Reserve::Allocated));
        assert_eq!(rooms, [Room::Enough, Room::Reserve, Room::Exhausted]);
        let warning = format!("only {INODES_MIN} inodes are free on the disk; delete unrelated files");
        assert_eq!(with(INODES_MIN).warning(0), Some(warning));
        assert!(with(PLENTY_INODES - 1).warning(0).is_some());
    }

    #[test]
    fn the_warning_comes_before_the_refusal_and_the_reserve_does_not_flap() {
        for (size, stored) in [(64 << 20, 0), (1 << 30, 300 << 20), (4 << 40, 1 << 40)] {
            let at = |free| Space { size, free, free_inodes: u64::MAX };
            let reserve = at(0).reserve();
            let margin = at(0).margin(stored);
            assert_eq!(at(margin).room(stored, Reserve::Allocated), Room::Enough);
            assert!(at(2 * margin).warning(stored).is_some() && at(size).warning(stored).is_none());
            assert_eq!(at(margin - 1).room(stored, Reserve::Allocated), Room::Reserve);
            // A restart frees the reserve too, and changes nothing.
            assert_eq!(at(margin + reserve).room(stored, Reserve::Pending), Room::Enough);
            assert_eq!(at(margin - 1 + reserve).room(stored, Reserve::Pending), Room::Reserve);
            // Releasing the reserve frees its space but does not end the shortage.
            assert_eq!(at(margin - 1 + reserve).room(stored, Reserve::Released), Room::Reserve);
            assert_eq!(at(reserve / 4).room(stored, Reserve::Released), Room::Exhausted);
            assert_eq!(at(margin + 2 * reserve).room(stored, Reserve::Released), Room::Enough);
        }
    }

    #[test]
    fn the_needed_space_grows_with_the_disk_and_the_database_up_to_their_limits() {
        // All in MiB.
        for (size, stored, needed, warning_below) in [
            (64, 0, [8, 16, 18], 24),
            (4_096, 300, [556, 812, 876], 1_368),
            (16_384, 5_000, [1_280, 1_536, 1_600], 2_816),
        ] {
            let at = |free| Space { size: size << 20, free, free_inodes: u64::MAX };
            let states = [Reserve::Allocated, Reserve::Pending, Reserve::Released];
            assert_eq!(states.map(|state| at(0).needed(stored << 20, state)), needed.map(|mib| mib << 20), "{size}");
            let warns = [0, 1].map(|less| at((warning_below << 20) - less).warning(stored << 20).is_some());
            assert_eq!(warns, [false, true], "{size}");
        }
    }

    #[test]
    fn an_upload_must_leave_room_for_a_replica_that_has_released_its_reserve() {
        let directory = std::env::temp_dir();
        let bytes = 1 << 60;
        let needed = bytes + Space::of(&directory).unwrap().needed(7 << 20, Reserve::Released);
        let error = require_room(&directory, bytes, 7 << 20).unwrap_err().to_string();
        assert!(error.contains(&format!(": {} MB needed", needed.div_ceil(1_000_000))), "{error}");
    }

    #[test]
    fn a_disk_is_measured_in_the_bytes_that_an_ordinary_user_can_write() {
        let directory = std::env::temp_dir();
        let agrees = |_| {
            let disk = rustix::fs::statvfs(&directory).unwrap();
            let space = Space::of(&directory).unwrap();
            [space.size, space.free, crate::telemetry::process::free_bytes(&directory)]
                == [disk.f_blocks, disk.f_bavail, disk.f_bavail].map(|blocks| blocks * disk.f_frsize)
        };
        // Other processes may write between two measurements.
        assert!((0..10_000).any(agrees));
    }

    #[test]
    fn a_disk_is_exhausted_once_half_of_the_released_reserve_or_of_the_last_inodes_is_used() {
        let half = RESERVE_BYTES_MAX / 2;
        for (free, free_inodes, reserve, expected) in [
            (0, INODES_MIN, Reserve::Allocated, Room::Reserve),
            (half, INODES_MIN, Reserve::Released, Room::Reserve),
            (half - 1, INODES_MIN, Reserve::Released, Room::Exhausted),
            (half, INODES_MIN / 2, Reserve::Released, Room::Reserve),
            (half, INODES_MIN / 2 - 1, Reserve::Released, Room::Exhausted),
        ] {
            assert_eq!(Space { size: 1 << 40, free, free_inodes }.room(0, reserve), expected, "{free} {free_inodes}");
        }
    }

    #[test]
    fn the_warning_begins_at_a_tenth_of_the_disk_or_at_five_gibibytes() {
        for (size, plenty) in [(20 << 30, 2 << 30), (1 << 40, 5 << 30)] {
            let warning = |free| Space { size, free, free_inodes: PLENTY_INODES }.warning(0);
            assert_eq!(warning(plenty), None);
            let numbers = format!("only {} of {} MB are free", plenty / 1_000_000, size / 1_000_000);
            assert!(warning(plenty - 1).unwrap().starts_with(&numbers));
        }
    }

    #[test]
    fn a_check_keeps_one_unlinked_reserve_and_updates_the_warning() {
        use std::os::unix::fs::MetadataExt as _;

        crate::testing::alone(async || {
            let directory = Path::new(".");
            let is_updated_by = |update: &mut dyn FnMut()| {
                warnings::set(Topic::Disk, "", Some("old".into()));
                update();
                warnings::of(Topic::Disk) != ["old"]
            };
            assert!(is_updated_by(&mut || warn_if_low(directory)));
            let mut disk = Disk::new(directory);
            assert!(is_updated_by(&mut || assert_eq!(disk.check(0), Room::Enough)));
            assert_eq!((disk.reserve, fs::read_dir(directory).unwrap().count()), (Reserve::Allocated, 0));

            let reserve = |disk: &Disk| disk.file.as_ref().unwrap().metadata().unwrap();
            let probe = tempfile::tempfile_in(directory).unwrap();
            if rustix::fs::fallocate(probe, rustix::fs::FallocateFlags::empty(), 0, 1).is_ok() {
                assert_eq!(reserve(&disk).len(), Space::of(directory).unwrap().reserve());
            }
            let first = reserve(&disk).ino();
            assert_eq!((disk.check(0), reserve(&disk).ino()), (Room::Enough, first));
        });
    }

    #[test]
    fn a_reserve_that_cannot_be_created_counts_as_released_until_a_later_check_creates_it() {
        crate::testing::alone(async || {
            let mut disk = Disk::new(Path::new("."));
            assert_eq!(disk.reserve, Reserve::Pending);
            fs::create_dir("reserve").unwrap();
            assert_eq!((disk.check(0), disk.reserve, disk.file.is_some()), (Room::Enough, Reserve::Released, false));
            fs::remove_dir("reserve").unwrap();
            assert_eq!((disk.check(0), disk.reserve, disk.file.is_some()), (Room::Enough, Reserve::Allocated, true));
        });
    }

    #[test]
    #[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs /proc")]
    fn only_what_a_file_system_reports_limits_it() {
        let without_size = Path::new("/proc");
        assert_eq!(Disk::new(without_size).check(0), Room::Enough);
        require_room(without_size, u64::MAX, 0).unwrap();
        require_space(without_size, u64::MAX).unwrap();
        let directory = std::env::temp_dir();
        let counts_inodes = rustix::fs::statvfs(&directory).unwrap().f_files > 0;
        assert_eq!(Space::of(&directory).unwrap().free_inodes < u64::MAX, counts_inodes);
    }
}
