//! The files of a published model that go into the exports of all models that descend from it.

use datasets::source::hub::Pinned;

/// The card, whose metadata name the model's licence.
pub const CARD: &str = "README.md";
/// The forms of a tokenizer that some programs read in place of `tokenizer.json`.
const OF_TOKENIZER: [&str; 3] = ["tokenizer.model", "vocab.json", "merges.txt"];
const LEGAL_WORDS: [&str; 6] = ["license", "licence", "notice", "copying", "use_policy", "terms_of_use"];

/// Returns whether exports get a file of this name. No such name leads out of a folder, or is that of code.
pub fn is_passed_on(name: &str) -> bool {
    is_legal(name) || OF_TOKENIZER.contains(&name)
}

/// Returns whether a file has a licence, or a notice that a licence demands.
pub fn is_legal(name: &str) -> bool {
    let lowercase = name.to_lowercase();
    let (stem, ending) = lowercase.rsplit_once('.').unwrap_or((&lowercase, ""));
    // The name may end with a version, as in `LICENSE-APACHE-2.0`.
    let is_text = ["md", "txt", "rst", "pdf"].contains(&ending) || ending.bytes().all(|byte| byte.is_ascii_digit());
    Pinned::is_file_name(name) && is_text && LEGAL_WORDS.iter().any(|word| stem.contains(word))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn licences_pass_by_their_usual_names_and_nothing_else_does() {
        for name in [
            "LICENSE",
            "Notice",
            "MODEL_LICENSE.md",
            "LICENSE-APACHE-2.0",
            "USE_POLICY.md",
        ] {
            assert!(is_passed_on(name), "{name}");
        }
        for name in ["../LICENSE", "/LICENSE", "license.py", "LICENSE\n", "Modelfile", CARD] {
            assert!(!is_passed_on(name), "{name}");
        }
    }
}
