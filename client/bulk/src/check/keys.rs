//! Finds the orders that share an idempotency key, among more orders than fit into memory.
//!
//! Each key is hashed to 128 bits, and the hash chooses one of 256 buckets. Full blocks of a bucket go to a scratch file.
//! At the end, one bucket at a time is read back and sorted, which puts equal hashes next to each other.

use std::{
    hash::{BuildHasher, RandomState},
    io::{self, Read, Seek, SeekFrom, Write},
};

use tempfile::SpooledTempFile;

use crate::scratch_file;

const BUCKETS: usize = 256;
const BLOCK_ENTRIES: usize = 256;
const HASH_BYTES: usize = 16;

/// The hash of a key, and the number of its order in big-endian form.
type Entry = [u8; HASH_BYTES + size_of::<u64>()];

#[derive(Debug, Default, Clone)]
struct Bucket {
    /// The offsets of its blocks in the file.
    blocks: Vec<u64>,
    /// The entries that do not fill a block yet.
    rest: Vec<Entry>,
}

/// The keys of all orders.
#[derive(Debug)]
pub(super) struct Keys {
    hashers: [RandomState; 2],
    buckets: Vec<Bucket>,
    /// The scratch file, or why it could not be written.
    file: io::Result<SpooledTempFile>,
    pub(super) count: u64,
}

impl Default for Keys {
    fn default() -> Self {
        let buckets = vec![Bucket::default(); BUCKETS];
        Self { hashers: Default::default(), buckets, file: Ok(scratch_file()), count: 0 }
    }
}

impl Keys {
    /// Adds the key of the order with this number.
    pub(super) fn add(&mut self, key: &str, number: u64) {
        let words = [self.hashers[0].hash_one(key), self.hashers[1].hash_one(key), number].map(u64::to_be_bytes);
        let entry: Entry = words.as_flattened().try_into().expect("an entry has three words");
        let bucket = &mut self.buckets[usize::from(entry[HASH_BYTES - 1]) % BUCKETS];
        bucket.rest.push(entry);
        self.count += 1;
        if bucket.rest.len() == BLOCK_ENTRIES {
            if let Ok(file) = &mut self.file {
                match file.stream_position().and_then(|at| file.write_all(bucket.rest.as_flattened()).map(|()| at)) {
                    Ok(offset) => bucket.blocks.push(offset),
                    Err(error) => self.file = Err(error),
                }
            }
            bucket.rest.clear();
        }
    }

    /// Returns the first `count_max` orders that repeat a key, each with an earlier order that has the same key.
    pub(super) fn repeated(self, count_max: usize) -> io::Result<Vec<(u64, u64)>> {
        let mut file = self.file?;
        let mut repeated = Vec::new();
        for Bucket { blocks, rest: mut entries } in self.buckets {
            for offset in blocks {
                let mut block = [Entry::default(); BLOCK_ENTRIES];
                file.seek(SeekFrom::Start(offset))?;
                file.read_exact(block.as_flattened_mut())?;
                entries.extend_from_slice(&block);
            }
            let mut entries: Vec<(u128, u64)> = entries.iter().map(parts).collect();
            entries.sort_unstable();
            let pairs = entries.windows(2).filter(|pair| pair[0].0 == pair[1].0);
            repeated.extend(pairs.map(|pair| (pair[1].1, pair[0].1)));
            repeated.sort_unstable();
            repeated.truncate(count_max);
        }
        Ok(repeated)
    }
}

/// The hash and the order number of an entry.
fn parts(entry: &Entry) -> (u128, u64) {
    let (hash, number) = entry.first_chunk().zip(entry.last_chunk()).expect("an entry has both");
    (u128::from_be_bytes(*hash), u64::from_be_bytes(*number))
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::SCRATCH_MEMORY_BYTES_MAX;

    /// Keys whose scratch file could not be written.
    pub(in crate::check) fn on_a_full_disk() -> Keys {
        Keys { file: Err(io::Error::other("disk full")), ..Keys::default() }
    }

    #[test]
    fn repeated_keys_are_found_among_more_than_stay_in_memory() {
        let count = (SCRATCH_MEMORY_BYTES_MAX / size_of::<Entry>() + 2 * BUCKETS * BLOCK_ENTRIES) as u64;
        let mut keys = Keys::default();
        (1..=count).for_each(|number| keys.add(&number.to_string(), number));
        for (number, earlier) in (count + 1..).zip([1, count, count / 2, 7]) {
            keys.add(&earlier.to_string(), number);
        }
        assert!(keys.file.as_ref().unwrap().is_rolled());
        assert_eq!(keys.repeated(3).unwrap(), [(count + 1, 1), (count + 2, count), (count + 3, count / 2)]);
    }

    #[test]
    fn keys_that_could_not_be_written_are_not_taken_for_unique() {
        let directory = tempfile::tempdir().unwrap();
        let mut keys =
            Keys { file: Ok(SpooledTempFile::new_in(0, directory.path().join("missing"))), ..Keys::default() };
        (1..=BLOCK_ENTRIES as u64).for_each(|number| keys.add("same", number));
        assert_eq!(keys.repeated(1).unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
