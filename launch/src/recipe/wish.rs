//! A founder's input to `murmur init`.

use crate::forecast::Expected;

#[derive(Clone, Debug)]
pub struct Wish {
    /// A preset, or the place of a model.
    pub model: String,
    pub text: Vec<String>,
    pub tokenizer: Option<String>,
    pub column: Option<String>,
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

#[derive(Clone, Copy, Debug)]
pub enum Length {
    /// As long as suits the model and the text.
    Usual,
    Tokens(u64),
    Days(f64),
}
