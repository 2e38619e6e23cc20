//! The fixed-size form of an idempotency key, under which its outcome is stored (ADR 0031).

/// The length of a UUIDv7's timestamp.
const TIME_BYTES: usize = 6;
const HASH_BYTES: usize = 16;
/// The timestamp of every key that is not a UUIDv7. It sorts after the real ones, next to the newest. If it sorted
/// first, each new file with both kinds of keys would overlap all old files, and compactions would rewrite those.
const NO_TIME: u64 = (1 << (8 * TIME_BYTES)) - 1;

/// A timestamp followed by a hash. It sorts like [its bytes](Self::to_bytes).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StoredKey {
    /// The Unix time in the client's UUIDv7. It keeps recent keys adjacent in the database, which speeds up lookups and
    /// compactions. It is part of the key's text, so a wrong clock affects only performance.
    time_ms: u64,
    /// 128 bits of BLAKE3 over the whole key. Nobody can find a second key for another client's outcome, and a trillion
    /// keys collide by chance with a probability of 10^-15.
    hash: u128,
}

impl StoredKey {
    /// `scoped` is the whole key, with the token's name. `sent` is the part that the client chose.
    pub(super) fn new(scoped: &str, sent: &str) -> Self {
        let hash = *blake3::hash(scoped.as_bytes()).as_bytes().first_chunk().expect("a hash has 32 bytes");
        Self { time_ms: uuid_v7_time_ms(sent).unwrap_or(NO_TIME), hash: u128::from_be_bytes(hash) }
    }

    /// The database key. It is part of the data format: if it changed, a retry would trade again.
    pub fn to_bytes(self) -> [u8; TIME_BYTES + HASH_BYTES] {
        let mut bytes = [0; TIME_BYTES + HASH_BYTES];
        bytes[..TIME_BYTES].copy_from_slice(&self.time_ms.to_be_bytes()[size_of::<u64>() - TIME_BYTES..]);
        bytes[TIME_BYTES..].copy_from_slice(&self.hash.to_be_bytes());
        bytes
    }
}

/// The timestamp of a key that starts like a UUIDv7, with `tttttttt-tttt-7` (RFC 9562, section 5.7). The rest is
/// ignored, so keys derived from one, such as `UUID/confirm`, stay ordered too.
fn uuid_v7_time_ms(key: &str) -> Option<u64> {
    let [high @ .., b'-', a, b, c, d, b'-', b'7'] = key.as_bytes().first_chunk::<15>()? else { return None };
    let mut digits = high.iter().chain([a, b, c, d]).map(|digit| char::from(*digit).to_digit(16));
    digits.try_fold(0, |time, digit| Some(time * 16 + u64::from(digit?)))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{IdempotencyKey, values::KeyScope};

    fn stored(text: &str) -> StoredKey {
        IdempotencyKey::new(text).unwrap().stored()
    }

    #[test]
    fn only_a_uuid_v7_has_a_time() {
        let uuid = "019b7a52-c3f0-7abc-8def-0123456789ab";
        let scoped = IdempotencyKey::new(uuid).unwrap().scoped(Some(&KeyScope::new("till").unwrap())).stored();
        for other in [scoped, stored(&uuid.to_uppercase()), stored(&format!("{uuid}/confirm"))] {
            assert_eq!(other.time_ms, 0x019b_7a52_c3f0);
            assert_ne!(other, stored(uuid));
        }
        for text in
            ["019b7a52-c3f0-4abc-8def-0123456789ab", "019b7a52-c3f0-", "+19b7a52-c3f0-7abc", "019b7a52-c3fg-7abc", "k"]
        {
            assert_eq!(stored(text).time_ms, NO_TIME, "{text}");
        }
    }

    proptest! {
        #[test]
        fn keys_keep_their_whole_hash_and_sort_like_their_bytes(
            texts in prop::array::uniform2("([0-9a-f]{8}-[0-9a-f]{4}-[47])?[!-~]{1,30}"),
        ) {
            let [first, second] = texts.each_ref().map(|text| stored(text));
            prop_assert_eq!(first.cmp(&second), first.to_bytes().cmp(&second.to_bytes()));
            prop_assert!(first.to_bytes().ends_with(&blake3::hash(texts[0].as_bytes()).as_bytes()[..HASH_BYTES]));
        }
    }
}
