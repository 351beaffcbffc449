//! Reads counts, sizes, rates and times as people type them.
//!
//! | kind | examples |
//! |---|---|
//! | number | `1000`, `1_000`, `1,000,000`, `1e9`, `.001`, `500M`, `1.5B`, `4Ki` |
//! | bytes | `800k`, `5 MB`, `10GiB` |
//! | bytes per second | `5M`, `5MB/s`, and in bits `40Mb/s`, `40Mbit/s`, `40Mbps` |
//! | seconds | `90`, `500ms`, `2min`, `1h30m` |
//!
//! A form that means different things in different countries, such as `1,5`, is refused. Each error says what to write.

/// A decimal number: `digits` times ten to the power of `exponent`. It is exact, because amounts of money have more
/// digits than a float.
#[derive(Clone, Copy)]
struct Decimal {
    is_negative: bool,
    digits: u128,
    exponent: i32,
}

/// The characters that may stand between groups of three digits.
const BETWEEN_GROUPS: [char; 5] = [',', '\'', ' ', '\u{a0}', '\u{202f}'];

impl Decimal {
    /// Reads the number with which `text` begins. Returns it with the rest of the text.
    fn at_start(text: &str) -> Option<(Self, &str)> {
        let text = text.trim();
        let (is_negative, text) = (text.starts_with('-'), text.strip_prefix(['-', '+']).unwrap_or(text));
        let is_inside = |c: char| c.is_ascii_digit() || c == '_' || c == '.' || BETWEEN_GROUPS.contains(&c);
        let (number, mut rest) = text.split_at(text.find(|c| !is_inside(c)).unwrap_or(text.len()));
        let number = number.trim_end().replace('_', "");
        let (whole, fraction) = number.split_once('.').unwrap_or((&number, ""));
        let groups: Vec<&str> = whole.split(BETWEEN_GROUPS).collect();
        if let [first, others @ ..] = &groups[..]
            && !others.is_empty()
        {
            // `1,500G` and `0,001` have a decimal comma in many countries.
            let may_be_fraction = whole.contains(',') && others.len() == 1 && !rest.is_empty();
            let is_grouped = (1..=3).contains(&first.len()) && others.iter().all(|group| group.len() == 3);
            if !is_grouped || first.starts_with('0') || may_be_fraction {
                return None;
            }
        }
        let mut exponent = -i32::try_from(fraction.len()).ok()?;
        if let Some(power) = rest.strip_prefix(['e', 'E']) {
            let end = power.find(|c: char| !c.is_ascii_digit() && c != '-' && c != '+');
            let (power, after) = power.split_at(end.unwrap_or(power.len()));
            (exponent, rest) = (exponent.checked_add(power.parse().ok()?)?, after);
        }
        let digits = (groups.concat() + fraction).parse().ok()?;
        let number = Self {
            is_negative,
            digits,
            exponent,
        };
        Some((number, rest.trim_start()))
    }

    fn times(self, factor: u128) -> Option<Self> {
        let digits = self.digits.checked_mul(factor)?;
        Some(Self { digits, ..self })
    }

    fn whole(self) -> Option<u128> {
        let power = 10_u128.checked_pow(self.exponent.unsigned_abs())?;
        match self.exponent >= 0 {
            true => self.digits.checked_mul(power),
            false => self.digits.is_multiple_of(power).then(|| self.digits / power),
        }
    }

    /// Returns the nearest float, which may be infinite.
    fn float(self) -> f64 {
        let sign = if self.is_negative { "-" } else { "" };
        let text = format!("{sign}{}e{}", self.digits, self.exponent);
        text.parse().unwrap_or(f64::NAN)
    }
}

/// Returns the factor of a prefix: a power of 1000, or with `i` of 1024.
fn factor(prefix: &str) -> Option<u128> {
    let prefix = prefix.to_ascii_lowercase();
    let (letter, base) = prefix
        .strip_suffix('i')
        .map_or((&*prefix, 1000_u128), |letter| (letter, 1024));
    match ["k", "m", "g", "t", "p"].iter().position(|known| *known == letter) {
        Some(index) => Some(base.pow(index as u32 + 1)),
        None => prefix.is_empty().then_some(1),
    }
}

/// Returns a number in the form that `str::parse` reads: only digits if it is whole. `B` stands for a billion.
pub fn number(text: &str) -> Result<String, String> {
    let read = || {
        let (number, unit) = Decimal::at_start(text)?;
        let number = number.times(match unit.to_ascii_lowercase().as_str() {
            "b" => 1_000_000_000,
            prefix => factor(prefix)?,
        })?;
        match number.whole() {
            Some(whole) if number.is_negative => Some(format!("-{whole}")),
            Some(whole) => Some(whole.to_string()),
            None => number.float().is_finite().then(|| format!("{:?}", number.float())),
        }
    };
    read().ok_or_else(|| format!("{text:?} is not a number; write for example 2000, 0.5, 1e9, 500M or 4Ki"))
}

/// Returns whether a text such as `500.000` may mean a thousand times what it says, as it does in many countries.
pub fn may_be_thousands(text: &str) -> bool {
    let whole = text.trim().strip_suffix(".000").unwrap_or_default();
    (1..=3).contains(&whole.len()) && !whole.starts_with('0')
}

/// Reads a time in seconds. A number without a unit counts `unit` seconds.
pub fn seconds(text: &str, unit: f64) -> Result<f64, String> {
    let secs = match Decimal::at_start(text) {
        _ if text.contains(',') => None,
        Some((number, "")) => Some(number.float() * unit).filter(|secs| secs.is_finite()),
        // To `humantime`, a capital `M` would be a month.
        _ => (humantime::parse_duration(&text.to_lowercase()).ok()).map(|time| time.as_secs_f64()),
    };
    secs.ok_or_else(|| format!("{text:?} is not a time; write for example 90s, 1.5min or 1h30m"))
}

/// Reads a number of bytes, or of bytes per second. A size such as `10Gb` means bytes, since nobody measures a disk in
/// bits.
pub fn bytes(text: &str) -> Result<u64, String> {
    amount(text, false)
}

/// Reads a number of bytes per second. `40Mb` means megabits, as it does for providers.
pub fn rate(text: &str) -> Result<u64, String> {
    amount(text, true)
}

/// The crate `bytesize` reads neither bits nor `1e9`, which the book allows.
fn amount(text: &str, is_rate: bool) -> Result<u64, String> {
    let read = || {
        let (number, unit) = Decimal::at_start(text)?;
        let (lower, mut unit) = (unit.to_ascii_lowercase(), unit);
        let per_second = ["/s", "/sec", "ps"].into_iter().find(|end| lower.ends_with(end));
        unit = &unit[..unit.len() - per_second.map_or(0, str::len)];
        let mut names = ["bytes", "byte", "bits", "bit", "b", ""].into_iter();
        let name = names.find(|name| lower[..unit.len()].ends_with(name))?;
        let prefix = &unit[..unit.len() - name.len()];
        // A user who writes all in small letters, as in `5mb`, does not tell bits by the letter case.
        let has_case = prefix.starts_with(char::is_uppercase) || (prefix == "k" && per_second.is_some());
        let is_small_b =
            unit.ends_with('b') && (per_second == Some("ps") || has_case && (is_rate || per_second.is_some()));
        let bits_each = if name.starts_with("bit") || is_small_b {
            1.0
        } else {
            8.0
        };
        let bytes = number.times(factor(prefix)?)?.float() * bits_each / 8.0;
        (1.0..1e18).contains(&bytes).then_some(bytes as u64)
    };
    read().ok_or_else(|| {
        format!(
            "{text:?} is not a number of bytes; write a number above 0, with or without k, M, G or T, such as 800k, 5M, 10GiB or 40Mbit/s"
        )
    })
}

/// Returns a remark for a length such as `4k`, which many write for 4096.
pub fn remark_on_length(text: &str) -> Option<String> {
    let thousands = text.trim().strip_suffix(['k', 'K'])?;
    let (taken, meant) = (number(text).ok()?, number(&format!("{thousands}Ki")).ok()?);
    Some(format!("{text} is {taken} tokens; for {meant}, write {thousands}Ki"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_exact_in_every_usual_form() {
        for (expected, forms) in [
            (
                "1000000000",
                "1e9|1E+9|1B|1G|1000M|1_000_000_000|1,000,000,000|1 000 000 000",
            ),
            ("1500", "1.5k|1,500|1500.0|+1500|1'500"),
            ("4096", "4Ki"),
            ("0.001", ".001|1e-3"),
            ("-2", "-2"),
            ("123456789012345678901000", "1.23456789012345678901e23"),
        ] {
            for form in forms.split('|') {
                assert_eq!(number(form).as_deref(), Ok(expected), "{form}");
            }
        }
        for wrong in "|k|.|1,5|0,001|1,500k|1.000.000|1 2|1e|1e999|1x|bf16|5MB|1i|nan|--1".split('|') {
            assert!(number(wrong).is_err(), "{wrong}");
        }
        assert!(may_be_thousands("500.000") && !may_be_thousands("500.0") && !may_be_thousands("0.000"));
        assert_eq!(
            remark_on_length("4k").unwrap(),
            "4k is 4000 tokens; for 4096, write 4Ki"
        );
    }

    #[test]
    fn bits_are_not_bytes() {
        for form in "40Mb/s|40Mb|40 Mbit/s|40mbit|40Mbps|40mbps|40000kb/s|5M|5MB/s|5MBps|5mb|5mb/s|5e6".split('|') {
            assert_eq!(rate(form), Ok(5_000_000), "{form}");
        }
        assert_eq!(bytes("40Mb/s"), Ok(5_000_000));
        assert_eq!(bytes("10Gb"), Ok(10_000_000_000));
        for form in ["10GiB", "10Gi", "10 gib", "10_240MiB"] {
            assert_eq!(bytes(form), Ok(10 << 30), "{form}");
        }
        assert!(bytes("1,5G").is_err() && bytes("1bit").is_err() && bytes("5Mü").is_err());
    }

    #[test]
    fn times_may_have_units() {
        for form in [
            "5400",
            "90m",
            "90 min",
            "1.5h",
            "1h30m",
            "1 hour 30 minutes",
            "5400000ms",
            "90M",
        ] {
            assert_eq!(seconds(form, 1.0), Ok(5400.0), "{form}");
        }
        assert_eq!(seconds("1.5", 3600.0), Ok(5400.0));
        for wrong in ["", "h", "1h30", "1,500", "1:30", "1h-5m", "5 moons"] {
            assert!(seconds(wrong, 1.0).is_err(), "{wrong}");
        }
    }
}
