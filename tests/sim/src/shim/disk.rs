//! Makes the calls of a process to its disk fail or wait. The layout and the numbers must match `preload/shim.c`.

use std::{
    fmt::Display,
    fs::File,
    os::unix::fs::{FileExt as _, MetadataExt as _},
    time::Duration,
};

use anyhow::Result;

use super::Shim;

/// The places of the fields of `struct disk`, in words of eight bytes.
const READS: u64 = 0;
const WRITES: u64 = 1;
const FAILING_CALL: u64 = 2;
const SUCCESSES: u64 = 3;
const BAD_INODE: u64 = 4;
const BAD_OFFSET: u64 = 5;
const HITS: u64 = 6;
const TEXT: u64 = HITS + Effect::ALL.len() as u64;

const FAIL: i64 = -1;
const HANG: i64 = -2;

/// What happens to the reads of a process. The text selects the files whose paths in its data directory contain it.
#[derive(Debug, Clone, Copy)]
pub enum Reads<'a> {
    Work,
    Fail(&'a str),
    Hang(&'a str),
    Take(Duration, &'a str),
}

/// What happens to the writes of a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Writes {
    Work,
    /// Every call that changes a file or a directory fails, and so does every fsync.
    Fail,
    /// Only fsyncs wait, because the other calls change the page cache.
    Hang,
}

/// A system call, or a family of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileCall {
    Open = 1,
    Read,
    Write,
    Rename,
    Link,
    Unlink,
    Mkdir,
}

/// What a fault has done to a call.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Effect {
    FailedRead,
    DelayedRead,
    FailedWrite,
    DelayedSync,
    FailedCall,
    BadBlockRead,
}

impl Effect {
    pub(crate) const ALL: [Self; 6] = [
        Self::FailedRead,
        Self::DelayedRead,
        Self::FailedWrite,
        Self::DelayedSync,
        Self::FailedCall,
        Self::BadBlockRead,
    ];
}

impl Shim {
    fn disk(&self, process: impl Display + Copy) -> Result<File> {
        Ok(File::options().read(true).write(true).open(self.controls(process).join("disk"))?)
    }

    fn set_word(&self, process: impl Display + Copy, place: u64, word: i64) -> Result<()> {
        Ok(self.disk(process)?.write_all_at(&word.to_ne_bytes(), 8 * place)?)
    }

    /// Call this before the word that turns the fault on is set.
    fn select_files(&self, process: impl Display + Copy, text: &str) -> Result<()> {
        Ok(self.disk(process)?.write_all_at(format!("{text}\0").as_bytes(), 8 * TEXT)?)
    }

    /// Makes a process's reads fail or wait, or work again.
    pub fn set_reads(&self, process: impl Display + Copy, reads: Reads<'_>) -> Result<()> {
        let (word, text) = match reads {
            Reads::Work => return self.set_word(process, READS, 0),
            Reads::Fail(text) => (FAIL, text),
            Reads::Hang(text) => (HANG, text),
            Reads::Take(time, text) => (time.as_micros().try_into()?, text),
        };
        self.select_files(process, text)?;
        self.set_word(process, READS, word)
    }

    pub(crate) fn set_writes(&self, process: impl Display + Copy, writes: Writes) -> Result<()> {
        let word = match writes {
            Writes::Work => 0,
            Writes::Fail => FAIL,
            Writes::Hang => HANG,
        };
        self.set_word(process, WRITES, word)
    }

    /// Of the calls for files whose paths contain `text`, the one after this many `successes` fails.
    pub fn fail_once(&self, process: impl Display + Copy, call: FileCall, text: &str, successes: i64) -> Result<()> {
        self.select_files(process, text)?;
        self.set_word(process, SUCCESSES, successes)?;
        self.set_word(process, FAILING_CALL, call as i64)
    }

    /// Ends [`Self::fail_once`], whether a call has failed or not.
    pub(crate) fn fail_no_call(&self, process: impl Display + Copy) -> Result<()> {
        self.set_word(process, FAILING_CALL, 0)
    }

    /// Makes the block at `offset` unreadable under every name of `file`, in place of any earlier one. Keep the file
    /// open, or a new one may get its inode.
    pub(crate) fn spoil_block(&self, process: impl Display + Copy, file: &File, offset: u64) -> Result<()> {
        self.set_word(process, BAD_OFFSET, offset.try_into()?)?;
        self.set_word(process, BAD_INODE, file.metadata()?.ino().cast_signed())
    }

    /// How many calls of a process have had this `effect`, in all its runs.
    pub(crate) fn hits(&self, process: impl Display + Copy, effect: Effect) -> Result<usize> {
        let mut word = [0; 8];
        self.disk(process)?.read_exact_at(&mut word, 8 * (HITS + effect as u64))?;
        Ok(i64::from_ne_bytes(word).try_into()?)
    }
}
