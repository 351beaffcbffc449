//! Reads an amount of money as people type it, exactly.

use std::str::FromStr;

/// A positive number of whole tokens, such as `50` or `12.5`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Coins {
    digits: u128,
    /// How many of the digits follow the point.
    places: u32,
}

impl FromStr for Coins {
    type Err = String;

    /// Refuses `1,500` and `1.500`, because each means 1500 in some countries and 1.5 in others.
    fn from_str(text: &str) -> Result<Self, String> {
        let (whole, fraction) = text.trim().split_once('.').unwrap_or((text.trim(), ""));
        if !whole.bytes().chain(fraction.bytes()).all(|byte| byte.is_ascii_digit()) {
            return Err("expected only digits and at most one point, as in 50, 1500 or 12.5".to_owned());
        }
        if fraction.len() == 3 && (1..=3).contains(&whole.len()) && !whole.starts_with('0') {
            return Err(format!(
                "the point may separate thousands or decimals; write {whole}{fraction} or {whole}.{fraction}0"
            ));
        }
        let fraction = fraction.trim_end_matches('0');
        match (format!("0{whole}{fraction}").parse(), fraction.len().try_into()) {
            (Ok(0), _) => Err("expected more than 0".to_owned()),
            (Ok(digits), Ok(places)) => Ok(Self { digits, places }),
            _ => Err("it has too many digits".to_owned()),
        }
    }
}

impl Coins {
    /// Returns the amount in the smallest unit of a token with so many decimals.
    ///
    /// # Errors
    /// The amount is no whole number of these units, or has more than 128 bits.
    pub fn units(self, decimals: u8) -> Result<u128, String> {
        let zeros = u32::from(decimals).checked_sub(self.places);
        let zeros = zeros.ok_or_else(|| format!("the token has only {decimals} digits after the point"))?;
        let units = 10_u128.checked_pow(zeros).and_then(|one| one.checked_mul(self.digits));
        units.ok_or_else(|| "the amount is too large for this token".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn units(text: &str, decimals: u8) -> Result<u128, String> {
        text.parse::<Coins>()?.units(decimals)
    }

    #[test]
    fn amounts_are_exact() {
        for (text, decimals, expected) in [
            ("50", 6, 50_000_000),
            (" 12.50", 6, 12_500_000),
            ("0.125", 6, 125_000),
            (".5", 1, 5),
            ("1.5000", 1, 15),
            ("1500.125", 3, 1_500_125),
            ("7.0", 0, 7),
            ("0.1", 18, 100_000_000_000_000_000),
            ("123456789.123456789123456789", 18, 123_456_789_123_456_789_123_456_789),
        ] {
            assert_eq!(units(text, decimals), Ok(expected), "{text}");
        }
    }

    #[test]
    fn ambiguous_and_inexact_amounts_are_refused() {
        for text in "|.|0|0.00|-5|+5|1,5|1,500|1.500|50.000|1.000.000|1 500|50k|5e1|$50|50 USD|٥٠|0.0000001".split('|')
        {
            assert!(units(text, 6).is_err(), "{text}");
        }
        assert!(units(&"9".repeat(40), 0).is_err() && units(&"9".repeat(21), 18).is_err() && units("1", 255).is_err());
    }
}
