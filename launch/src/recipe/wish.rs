//! A founder's input to `murmur init`.

use crate::forecast::Line;
use crate::forecast::card::Card;

#[derive(Clone, Debug)]
pub struct Wish {
    /// A preset, or the place of a model.
    pub model: String,
    pub text: Vec<String>,
    pub tokenizer: Option<String>,
    pub column: Option<String>,
    pub lora: bool,
    pub is_open: bool,
    pub length: Length,
    pub members: usize,
    pub line: Line,
    pub card: Option<Card>,
    pub tokens_per_sec: Option<f64>,
    pub cores: u32,
}

#[derive(Clone, Copy, Debug)]
pub enum Length {
    /// As long as suits the model and the text.
    Usual,
    Tokens(u64),
    Days(f64),
}
