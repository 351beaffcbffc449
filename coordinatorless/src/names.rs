//! The names that members give themselves, and the file `names.json` in which a peer keeps them.
//!
//! A name is no part of the agreed state, and two members may have the same one. So it is only shown beside an id.
//!
//! A member signs the offers of money that it announces together with its name. Its user lists them in `announced.json`.

use std::collections::BTreeMap;
use std::path::Path;
use std::str::FromStr;
use std::{fmt, fs, io};

use icu_properties::props::{BidiClass, DefaultIgnorableCodePoint, GeneralCategory, GeneralCategoryGroup};
use icu_properties::{CodePointMapData, CodePointSetData};
use serde::{Deserialize, Serialize};

use crate::types::offers::{AnnouncedOffer, MAX_OFFERS};
use crate::types::{Hash, PeerId};

/// Longest name, in characters.
pub const MAX_NAME: usize = 32;
/// Most combining marks in a row. A higher stack of accents would cover the neighbouring lines.
const MAX_MARKS: usize = 4;
/// Symbols that fonts draw as nothing: the empty Braille pattern, the object replacement character, the null notehead.
const BLANKS: [char; 3] = ['\u{2800}', '\u{fffc}', '\u{1d159}'];
const FILE: &str = "names.json";
const OWN_OFFERS: &str = "announced.json";

/// One line of visible text. The empty name stands for none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct Name(String);

/// Why a text is no name.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    #[error("expected at most {MAX_NAME} characters, found {0}")]
    Long(usize),
    #[error("U+{:04X} is invisible, unknown, or changes how text is shown; leave this character out", u32::from(*.0))]
    Hidden(char),
    #[error("expected at most {MAX_MARKS} combining marks in a row, after a letter")]
    Marks,
}

impl FromStr for Name {
    type Err = NameError;

    /// Drops the spaces around the text, and repeated ones.
    fn from_str(text: &str) -> Result<Self, NameError> {
        let words: Vec<&str> = text.split(' ').filter(|word| !word.is_empty()).collect();
        let name = words.join(" ");
        let length = name.chars().count();
        if length > MAX_NAME {
            return Err(NameError::Long(length));
        }
        for word in words {
            // A word must not begin with a mark.
            let mut marks = MAX_MARKS;
            for character in word.chars() {
                let category = CodePointMapData::<GeneralCategory>::new().get(character);
                if GeneralCategoryGroup::Other.contains(category)
                    || GeneralCategoryGroup::Separator.contains(category)
                    || CodePointSetData::new::<DefaultIgnorableCodePoint>().contains(character)
                    || BLANKS.contains(&character)
                {
                    return Err(NameError::Hidden(character));
                }
                marks = match GeneralCategoryGroup::Mark.contains(category) {
                    true => marks + 1,
                    false => 0,
                };
                if marks > MAX_MARKS {
                    return Err(NameError::Marks);
                }
            }
        }
        Ok(Self(name))
    }
}

impl TryFrom<String> for Name {
    type Error = NameError;

    fn try_from(text: String) -> Result<Self, NameError> {
        text.parse()
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

impl Name {
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns whether the name has characters of a script that is written from right to left.
    pub fn is_right_to_left(&self) -> bool {
        let classes = [BidiClass::RightToLeft, BidiClass::ArabicLetter, BidiClass::ArabicNumber];
        let class = |character| CodePointMapData::<BidiClass>::new().get(character);
        self.0.chars().any(|character| classes.contains(&class(character)))
    }
}

/// A name as its member has signed it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SignedName {
    pub name: Name,
    /// A name replaces one with a lower version.
    pub version: u64,
    /// The two halves of the signature, with which a peer passes the name on.
    pub signature: [Hash; 2],
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub offers: Vec<AnnouncedOffer>,
}

/// The names that a peer has heard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Names(pub(crate) BTreeMap<PeerId, SignedName>);

impl Names {
    /// Reads the names in a peer's directory. A missing or damaged file has none: the members repeat their names.
    pub fn read(dir: &Path) -> Self {
        let bytes = fs::read(dir.join(FILE)).unwrap_or_default();
        Self(serde_json::from_slice(&bytes).unwrap_or_default())
    }

    pub(crate) fn write(&self, dir: &Path) -> io::Result<()> {
        murmur_files::write(&dir.join(FILE), &serde_json::to_vec(&self.0)?)
    }

    pub fn get(&self, id: &PeerId) -> Option<&Name> {
        let name = &self.0.get(id)?.name;
        (!name.0.is_empty()).then_some(name)
    }

    /// Returns all members that have a name.
    pub fn all(&self) -> BTreeMap<PeerId, Name> {
        let named = self.0.keys().filter_map(|id| Some((*id, self.get(id)?.clone())));
        named.collect()
    }

    /// Returns the offers that members have announced while they could propose amendments.
    pub fn offers(&self) -> impl Iterator<Item = &AnnouncedOffer> {
        self.0.values().flat_map(|signed| &signed.offers)
    }
}

/// Reads the offers that a peer's user has made or announced, oldest first. A missing or damaged file has none.
pub fn own_offers(dir: &Path) -> Vec<AnnouncedOffer> {
    serde_json::from_slice(&fs::read(dir.join(OWN_OFFERS)).unwrap_or_default()).unwrap_or_default()
}

/// Adds an offer to [`own_offers`], in place of an entry for the same contract. The newest [`MAX_OFFERS`] stay.
///
/// # Errors
/// The disk fails.
pub fn add_own_offer(dir: &Path, offer: AnnouncedOffer) -> io::Result<()> {
    let mut offers = own_offers(dir);
    offers.retain(|other| !other.has_contract_of(&offer));
    offers.push(offer);
    let newest = &offers[offers.len().saturating_sub(MAX_OFFERS)..];
    murmur_files::write(&dir.join(OWN_OFFERS), &serde_json::to_vec(newest)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_in_any_script_are_taken_without_spare_spaces() {
        let longest = "語".repeat(MAX_NAME);
        for text in ["", "Zoë's <b>GPU</b>", "किताब", "e\u{301}", "مرحبا", "🦀 7", &longest] {
            assert_eq!(text.parse::<Name>().unwrap().as_str(), text);
        }
        assert_eq!("  a   b ".parse::<Name>().unwrap().as_str(), "a b");
        assert!("שלום".parse::<Name>().unwrap().is_right_to_left());
        assert!(!"語 7".parse::<Name>().unwrap().is_right_to_left());
    }

    #[test]
    fn long_names_and_hidden_characters_are_refused() {
        assert_eq!("a".repeat(33).parse::<Name>(), Err(NameError::Long(33)));
        let controls = "\0\n\t\u{1b}\u{7f}\u{9b}\u{2028}\u{2029}";
        let invisible = "\u{a0}\u{ad}\u{200b}\u{200d}\u{2060}\u{2800}\u{3000}\u{3164}\u{fe0f}\u{feff}\u{e000}\u{e0041}";
        let directions = "\u{61c}\u{200e}\u{200f}\u{202a}\u{202e}\u{2066}\u{2069}";
        for hidden in [controls, invisible, directions].concat().chars() {
            assert_eq!(format!("a{hidden}b").parse::<Name>(), Err(NameError::Hidden(hidden)));
        }
        for text in ["\u{301}a".to_owned(), format!("a{}", "\u{301}".repeat(5))] {
            assert_eq!(text.parse::<Name>(), Err(NameError::Marks));
        }
        assert!(serde_json::from_str::<Name>(r#""a\u001b""#).is_err());
    }
}
