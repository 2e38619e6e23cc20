//! Formats numbers and times.

/// Formats milliseconds since the Unix epoch as the time of day in UTC, such as `14:03:22.117`.
pub(super) fn clock(unix_ms: f64) -> String {
    let ms = unix_ms.max(0.0) as u64;
    let seconds = ms / 1_000;
    format!("{:02}:{:02}:{:02}.{:03}", seconds / 3_600 % 24, seconds / 60 % 60, seconds % 60, ms % 1_000)
}

/// Formats milliseconds, with more decimals for small values: `0.42 ms`, `9.1 ms`, `212 ms`.
pub(super) fn ms(value: f64) -> String {
    match value {
        0.0..1.0 => format!("{value:.2} ms"),
        1.0..10.0 => format!("{value:.1} ms"),
        _ => format!("{value:.0} ms"),
    }
}

/// A value, or a dash for none.
pub(super) fn or_dash<T: ToString>(value: Option<T>) -> String {
    value.map_or_else(|| "–".into(), |value| value.to_string())
}

/// Formats a rate, with one decimal only below 10: `8.3`, `212`, `12,345`.
pub(super) fn rate(value: f64) -> String {
    if value < 10.0 && value > 0.0 { format!("{value:.1}") } else { grouped(value.round() as u64) }
}

/// Formats a number with thousands separators, such as `12,345`.
pub(super) fn grouped(value: u64) -> String {
    if value < 1_000 { value.to_string() } else { format!("{},{:03}", grouped(value / 1_000), value % 1_000) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_and_times_are_formatted() {
        assert_eq!(clock(50_602_117.9), "14:03:22.117");
        assert_eq!([0.421, 9.06, 212.3].map(ms), ["0.42 ms", "9.1 ms", "212 ms"]);
        assert_eq!([7, 999, 1_000, 12_345_678].map(grouped), ["7", "999", "1,000", "12,345,678"]);
        assert_eq!([0.0, 8.34, 10.0, 211.7].map(rate), ["0", "8.3", "10", "212"]);
    }
}
