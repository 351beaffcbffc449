//! A commit's protest (R48) travels as the highest bit of its loss. The signature covers it, so voters cannot count the work without it.

use crate::types::Commit;

const PROTEST: u64 = 1 << 63;

impl Commit {
    /// The mean training loss in millionths of a nat per token, without the mark of a protest.
    pub fn stated_loss_micros(&self) -> u64 {
        self.loss_micros & !PROTEST
    }

    pub(crate) fn protests(&self) -> bool {
        self.loss_micros & PROTEST != 0
    }

    pub(crate) fn with_protest(mut self, protests: bool) -> Self {
        if protests {
            self.loss_micros |= PROTEST;
        }
        self
    }
}
