//! Parses and formats numbers exactly as Redis does.
//!
//! Rust's own rules differ in ways that clients would notice. For example, Redis rejects `+1` and
//! `01` as integers, accepts the float `0x1p3`, and prints 10^20 as `1e+20`.

/// Parses a signed decimal number by the rules of Redis's `string2ll`: no plus sign, no leading
/// zeros, no spaces, nothing after the digits.
#[inline]
pub fn parse_i64(text: &[u8]) -> Option<i64> {
    let (negative, digits) = match text {
        [b'-', rest @ ..] => (true, rest),
        _ => (false, text),
    };
    match digits {
        [b'0'] if !negative => return Some(0),
        [b'1'..=b'9', ..] => {}
        _ => return None,
    }
    // No `i64` has more than 19 digits, and 19 digits always fit into a `u64`.
    if digits.len() > 19 {
        return None;
    }
    let mut value: u64 = 0;
    for byte in digits {
        let digit = byte.wrapping_sub(b'0');
        if digit > 9 {
            return None;
        }
        value = value * 10 + u64::from(digit);
    }
    // The two signs differ in range: `i64::MIN` has no positive counterpart.
    if negative { 0i64.checked_sub_unsigned(value) } else { i64::try_from(value).ok() }
}

/// Parses a floating-point number. Accepts a spelled-out infinity, but refuses NaN and numbers that
/// overflow.
pub fn parse_float(text: &[u8]) -> Option<f64> {
    // Most scores are whole numbers. The cast rounds as the general parser does.
    if let Some(integer) = parse_i64(text) {
        return Some(integer as f64);
    }
    let text = std::str::from_utf8(text).ok()?;
    let number = text.parse().ok().or_else(|| hexadecimal(text))?;
    // Rust also parses an overflowing number as infinity, so check that the text spells it out.
    let is_word = text.trim_start_matches(['+', '-']).starts_with(['i', 'I']);
    (!number.is_nan() && (number.is_finite() || is_word)).then_some(number)
}

/// Parses a number such as `0x1.8p+1`, as C's `strtod` does, if its digits fit 64 bits.
fn hexadecimal(text: &str) -> Option<f64> {
    let text = text.to_ascii_lowercase();
    let sign = if text.starts_with('-') { -1.0 } else { 1.0 };
    let text = text.strip_prefix(['+', '-']).unwrap_or(&text).strip_prefix("0x")?;
    let (digits, exponent) = text.split_once('p').unwrap_or((text, "0"));
    let (integer, fraction) = digits.split_once('.').unwrap_or((digits, ""));
    let digits = Some([integer, fraction].concat()).filter(|it| !it.starts_with('+'))?;
    let digits = u64::from_str_radix(&digits, 16).ok()?;
    let exponent = i32::from(exponent.parse::<i16>().ok()?) - 4 * fraction.len().min(999) as i32;
    // The power of two is applied in two halves, because the entire power could overflow or
    // underflow even if the result does not.
    Some(sign * digits as f64 * 2_f64.powi(exponent / 2) * 2_f64.powi(exponent - exponent / 2))
}

/// Returns the integer whose digits [`format_float`] gives for `number`, if there is one.
#[inline]
pub(super) fn as_integer(number: f64) -> Option<i64> {
    let integer = number as i64;
    // Comparing the bits keeps the sign of -0.
    let is_exact = (integer as f64).to_bits() == number.to_bits();
    (is_exact && number.abs() <= (i64::MAX / 2) as f64).then_some(integer)
}

/// Formats a number with the fewest digits that identify it, in the notation that Redis chooses.
pub fn format_float(number: f64) -> String {
    if !number.is_finite() || number == 0.0 {
        return number.to_string().to_lowercase();
    }
    // Most scores are whole numbers, which need no search for the right digits.
    if let Some(integer) = as_integer(number) {
        return integer.to_string();
    }
    let text = format!("{number:e}");
    let (digits, exponent) = text.split_once('e').unwrap_or((&text, "0"));
    let exponent: i32 = exponent.parse().unwrap_or_default();
    // The power of ten of the last digit.
    let last = exponent + 1 - digits.bytes().filter(u8::is_ascii_digit).count() as i32;
    let is_plain = (-6..8).contains(&last) || last < 0 && exponent.abs() < 4;
    if is_plain { number.to_string() } else { format!("{digits}e{exponent:+}") }
}

/// Removes the zeros at the end of a decimal fraction. Those of a whole number stay.
pub fn trim_fraction_zeros(text: &str) -> &str {
    if text.contains('.') { text.trim_end_matches('0').trim_end_matches('.') } else { text }
}

#[cfg(test)]
mod tests {
    use super::{format_float, parse_float, parse_i64};

    #[test]
    fn valid_integers_are_accepted() {
        assert_eq!(parse_i64(b"0"), Some(0));
        assert_eq!(parse_i64(b"-1"), Some(-1));
        assert_eq!(parse_i64(b"9223372036854775807"), Some(i64::MAX));
        assert_eq!(parse_i64(b"-9223372036854775808"), Some(i64::MIN));
    }

    #[test]
    fn invalid_integers_are_refused() {
        let bad: [&[u8]; 11] = [
            b"",
            b"-",
            b"+1",
            b"01",
            b"-0",
            b" 1",
            b"1 ",
            b"1a",
            b"9223372036854775808",
            b"-9223372036854775809",
            b"99999999999999999999999",
        ];
        for text in bad {
            assert_eq!(parse_i64(text), None, "{:?}", String::from_utf8_lossy(text));
        }
    }

    #[test]
    fn numbers_are_written_as_redis_does() {
        let cases = [
            (0.0, "0"),
            (-0.0, "-0"),
            (3.0, "3"),
            (0.1, "0.1"),
            (-1.5, "-1.5"),
            (1e16, "10000000000000000"),
            (1e17, "100000000000000000"),
            (1e20, "1e+20"),
            (1.234_567_890_123e19, "12345678901230000000"),
            (0.1 + 0.2, "0.30000000000000004"),
            (1e-5, "0.00001"),
            (-1.5e-7, "-1.5e-7"),
            (12_345.123_456_7, "1.23451234567e+4"),
            (0.0001, "0.0001"),
            (f64::INFINITY, "inf"),
            (f64::NAN, "nan"),
            (f64::MAX, "1.7976931348623157e+308"),
        ];
        for (number, text) in cases {
            assert_eq!(format_float(number), text);
        }
    }

    #[test]
    fn infinity_is_accepted_only_if_spelled_out() {
        assert_eq!(parse_float(b"-inf"), Some(f64::NEG_INFINITY));
        assert_eq!(parse_float(b"1e400"), None);
        assert_eq!(parse_float(b"nan"), None);
        assert_eq!(parse_float(b" 1"), None);
    }
}
