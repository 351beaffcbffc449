//! A founder's input to `murmur init`.

use std::ops::RangeInclusive;

use crate::forecast::Expected;

pub const SMALLEST_PRESET: &str = "1m";

#[derive(Clone, Debug)]
pub struct Wish {
    /// A preset, or the place of a model.
    pub model: String,
    /// Whether the founder has named the model. If not, Murmur begins with the smallest preset, and chooses one for the days.
    pub names_model: bool,
    pub text: Vec<String>,
    pub tokenizer: Option<String>,
    pub column: Option<String>,
    pub label: Option<datasets::Label>,
    pub lora: bool,
    /// Whether Python may run the code in the model's own repository.
    pub trusts_code: bool,
    /// Whether the founder has a GPU, which decides if the wish names no card.
    pub has_gpu: bool,
    pub is_open: bool,
    pub length: Length,
    pub expected: Expected,
    /// Whether the founder has named the number of members. Only then does `murmur new` wait for them.
    pub names_members: bool,
}

impl Wish {
    /// Returns a wish for any new model, whose text is not read.
    pub(super) fn for_days(days: f64, expected: Expected, is_open: bool) -> Self {
        Self {
            model: SMALLEST_PRESET.to_owned(),
            names_model: false,
            text: Vec::new(),
            tokenizer: None,
            column: None,
            label: None,
            lora: false,
            trusts_code: false,
            has_gpu: false,
            is_open,
            length: Length::Days(days),
            expected,
            names_members: true,
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub enum Length {
    /// As long as suits the model and the text.
    Usual,
    Tokens(u64),
    Days(f64),
}

impl Length {
    pub const DAYS: RangeInclusive<f64> = 0.001..=700.0;
}
