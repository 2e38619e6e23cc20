//! Times and durations for people.

use bazaar_shop::Timestamp;

/// A time to the second, such as `2027-01-02 01:12:07 UTC`.
pub fn utc(unix_ms: u64) -> String {
    // A timestamp is written like 2027-01-02T01:12:07.649Z.
    let text = Timestamp::from_millis(unix_ms).to_string();
    format!("{} UTC", text.split('.').next().unwrap_or_default().replace('T', " "))
}

/// A duration in at most two units, such as `23 ms`, `4.2 s` or `2 d 5 h`.
pub fn duration(ms: u64) -> String {
    let seconds = ms / 1_000;
    match seconds {
        0 => format!("{ms} ms"),
        1..60 => format!("{seconds}.{} s", ms % 1_000 / 100),
        60..3_600 => format!("{} min {} s", seconds / 60, seconds % 60),
        3_600..86_400 => format!("{} h {} min", seconds / 3_600, seconds % 3_600 / 60),
        _ => format!("{} d {} h", seconds / 86_400, seconds % 86_400 / 3_600),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_has_at_most_two_units() {
        let texts = [999, 1_000, 59_999, 60_000, 3_660_000, 53 * 3_600_000].map(duration);
        assert_eq!(texts, ["999 ms", "1.0 s", "59.9 s", "1 min 0 s", "1 h 1 min", "2 d 5 h"]);
    }
}
