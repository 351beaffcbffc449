//! The macro `settings!` defines a table of a run's settings. The default, the bounds and the meaning of a setting
//! stand once; its check, its error and its row in `launch/docs/src/settings.md` follow from them.
//!
//! The crates `coordinatorless` and `trainer` must not import each other, so both use this one. Each supplies
//! `config::ConfigError::out_of_bounds`. This crate is internal: only what the two export stays the same in later releases.

use std::fmt::Debug;
use std::ops::{Bound, RangeBounds};

use serde::Serialize;
use serde_json::Value;

/// Defines a struct of settings with its `Default`, `check_bounds` and `describe`.
///
/// A field's whole doc comment is its meaning in the book. Only `serde` attributes may follow the comment.
/// The default is also what a stored run means if it lacks the key. These clauses may follow the default, in this order;
/// the first two may name other fields of the struct:
///
/// | clause | says |
/// |---|---|
/// | `within RANGE` | the bounds of a number, or of an `Option` that has one |
/// | `must CONDITION => "WORDS"` | any other bound, and the allowed values in words |
/// | `fix "ADVICE"` | the end of the error, if the usual advice does not suit |
/// | `chosen "WORDS"` | the value that new runs get instead of the default, from `launch/src/run_file/chooser.rs` |
/// | `amended HOW` | that members may amend the setting: a variant of [`Amended`] |
/// | `acts always` | that an amendment of the setting has an effect in every run; else `murmur propose` must name the obstacle |
#[macro_export]
#[allow(clippy::crate_in_macro_def)]
macro_rules! settings {
    (
        $(#[$attribute:meta])*
        pub struct $name:ident in $table:literal {$(
            $(#[doc = $comment:literal])+
            $(#[serde $serde:tt])*
            pub $field:ident: $type:ty = $default:expr
                $(, within $range:expr)?
                $(, must $holds:expr => $words:expr)?
                $(, fix $fix:literal)?
                $(, chosen $chosen:literal)?

                $(, amended $amended:ident )?
                $(, acts $acts:ident)?;
        )*}
    ) => {
        $(#[$attribute])*
        #[serde(deny_unknown_fields, default)]
        pub struct $name {$(
            $(#[doc = $comment])+
            $(#[serde $serde])*
            pub $field: $type,
        )*}

        impl Default for $name {
            fn default() -> Self {
                Self { $($field: $default),* }
            }
        }

        // A setting without bounds uses neither its value nor its advice.
        #[allow(unused_variables)]
        impl $name {
            /// Checks the bounds of this table's own settings, but not those of the tables in it.
            ///
            /// # Errors
            /// The first setting that is out of bounds.
            pub fn check_bounds(&self) -> Result<(), crate::config::ConfigError> {
                use $crate::{Bounded, text};
                let Self { $($field),* } = Clone::clone(self);
                $(
                    let key = concat!($table, ".", stringify!($field));
                    let fix = [$($fix,)? "choose such a value, or leave the setting out"][0];
                    let refuse = |bound: String| crate::config::ConfigError::out_of_bounds(key, text(&$field), bound, fix);
                    $(if !$field.is_within(&$range) {
                        return Err(refuse($field.bounds(&$range, stringify!($range))));
                    })?
                    $(
                        let holds: bool = $holds;
                        if !holds {
                            return Err(refuse($words.into()));
                        }
                    )?
                )*
                Ok(())
            }

            /// Describes this table's settings, with the values that it has.
            pub fn describe(&self) -> Vec<$crate::Setting> {
                use $crate::{Bounded, Setting};
                let Self { $($field),* } = Clone::clone(self);
                vec![$({
                    let mut setting = Setting::default();
                    setting.key = concat!($table, ".", stringify!($field));
                    setting.meaning = concat!($($comment),+).trim();
                    setting.value = serde_json::to_value(&$field).unwrap_or_default();
                    setting.bounds = vec![$($field.bounds(&$range, stringify!($range)),)? $($words.into(),)?];
                    setting.chosen = [$(Some($chosen),)? None][0];
                    setting.amended = [$(Some($crate::Amended::$amended),)? None][0];
                    $(setting.always_acts = stringify!($acts) == "always";)?
                    setting
                }),*]
            }
        }
    };
}

/// A setting as its definition describes it.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Setting {
    /// The full key, such as `timing.train_secs`.
    pub key: &'static str,
    pub meaning: &'static str,
    /// Null if the setting is left out.
    pub value: Value,
    /// The conditions on the value, in words.
    pub bounds: Vec<String>,
    /// The value of a new run whose file leaves the setting out, in words; `None` if it is the default.
    pub chosen: Option<&'static str>,
    pub amended: Option<Amended>,
    pub always_acts: bool,
}

/// How the members of a run may change a setting (R32). No such setting may change the shape of a tensor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Amended {
    /// Peers may follow the votes of stewards.
    Followed,
    /// Only votes by hand count. Stolen keys of stewards could otherwise take members' points, or their time to object.
    ByHand,
}

/// The value of a setting with a range: a number, or an `Option` of one.
pub trait Bounded {
    type Number: PartialOrd + Serialize + Debug;

    fn number(&self) -> Option<&Self::Number>;

    fn is_within(&self, range: &impl RangeBounds<Self::Number>) -> bool {
        self.number().is_none_or(|number| range.contains(number))
    }

    /// Describes a range. An end that its `source` code takes from another setting gets that setting's name.
    fn bounds(&self, range: &impl RangeBounds<Self::Number>, source: &str) -> String {
        let (first, last) = source.split_once("..=").unwrap_or_default();
        let end = |number: &Self::Number, source: &str| {
            let (text, name) = (text(number), source.trim());
            match text.parse::<u64>() {
                _ if name.starts_with(char::is_lowercase) => format!("{name} ({text})"),
                Ok(large @ 65_537..) if large.is_power_of_two() => format!("2^{}", large.ilog2()),
                _ => text,
            }
        };
        let low = match range.start_bound() {
            Bound::Included(low) => end(low, first),
            Bound::Excluded(low) => format!("above {}", end(low, first)),
            Bound::Unbounded => "any number".to_owned(),
        };
        match (range.start_bound(), range.end_bound()) {
            (Bound::Included(_), Bound::Unbounded) => format!("at least {low}"),
            (_, Bound::Unbounded) => low,
            (Bound::Excluded(_), Bound::Included(high)) => format!("{low}, at most {}", end(high, last)),
            (_, Bound::Included(high)) => format!("{low} to {}", end(high, last)),
            (_, Bound::Excluded(high)) => format!("{low} to below {}", end(high, last)),
        }
    }
}

macro_rules! numbers {
    ($($type:ty),*) => {$(
        impl Bounded for $type {
            type Number = Self;

            fn number(&self) -> Option<&Self> {
                Some(self)
            }
        }
    )*};
}
numbers!(f64, u32, u64, usize);

impl<T: Bounded> Bounded for Option<T> {
    type Number = T::Number;

    fn number(&self) -> Option<&T::Number> {
        self.as_ref()?.number()
    }
}

/// The range of the numbers above 0, up to and including `most`.
pub fn positive(most: f64) -> (Bound<f64>, Bound<f64>) {
    (Bound::Excluded(0.0), Bound::Included(most))
}

/// Returns a value as a run file has it. Texts have quotes, and their control characters are escaped.
pub fn text(value: &(impl Serialize + Debug)) -> String {
    match serde_json::to_value(value).unwrap_or_default() {
        // JSON has no number that is not finite.
        Value::Null => format!("{value:?}")
            .trim_start_matches("Some(")
            .trim_end_matches(')')
            .to_owned(),
        Value::String(text) => format!("{text:?}"),
        json => json.to_string().trim_end_matches(".0").to_owned(),
    }
}

/// Returns whether a value is the `Default` of its type. With `skip_serializing_if`, a run that does not use a setting
/// leaves it out, so releases that do not know the setting can still read the run. The setting's default must be that value.
pub fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
