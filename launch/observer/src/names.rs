//! Members' names in sentences, and in the tables of a terminal.

use std::collections::BTreeMap;

use coordinatorless::names::{Name, Names};
use coordinatorless::types::PeerId;
use ratatui::text::Span;

use crate::roles::Roles;

/// The column of names that follows the members' ids. It takes no space if no listed member has a name.
pub struct NameColumn<'a> {
    names: &'a Names,
    /// The cells of the terminal that a name may fill.
    width: usize,
    /// The roles that stand before the names, and the width of their column.
    roles: Option<(&'a Roles, usize)>,
}

impl<'a> NameColumn<'a> {
    pub fn new(names: &'a Names, members: impl IntoIterator<Item = PeerId>) -> Self {
        let widths = members
            .into_iter()
            .filter_map(|id| Some(cells(names.get(&id)?.as_str())));
        Self {
            names,
            width: widths.max().unwrap_or(0),
            roles: None,
        }
    }

    /// Returns the column with each member's roles before its name.
    pub fn with_roles(names: &'a Names, roles: &'a Roles, members: &[PeerId]) -> Self {
        let width = members.iter().map(|id| roles.in_words(id).len()).max();
        Self {
            roles: width.filter(|_| !roles.is_empty()).map(|width| (roles, width)),
            ..Self::new(names, members.iter().copied())
        }
    }

    /// Cuts the names that are wider than `most` cells.
    #[must_use]
    pub fn at_most(mut self, most: usize) -> Self {
        self.width = self.width.min(most);
        self
    }

    /// Returns a space and the member's name, padded to the column's width.
    pub fn cell(&self, id: &PeerId) -> String {
        match self.roles {
            Some((roles, width)) => format!(" {:<width$} {}", roles.in_words(id), self.name(id)),
            None => self.name(id),
        }
    }

    fn name(&self, id: &PeerId) -> String {
        let Some(name) = self.names.get(id) else {
            return self.no_name();
        };
        let mut text = name.to_string();
        if cells(&text) > self.width {
            while cells(&text) >= self.width && text.pop().is_some() {}
            text.push('…');
        }
        let padding = " ".repeat(self.width.saturating_sub(cells(&text)));
        // Without the left-to-right mark, a terminal would reverse the order of the numbers after the name.
        let mark = if name.is_right_to_left() { "\u{200e}" } else { "" };
        format!(" {text}{mark}{padding}")
    }

    /// Returns the cell of a row without a name.
    pub fn blank(&self) -> String {
        " ".repeat(self.roles.map_or(0, |(_, width)| width + 2)) + &self.no_name()
    }

    fn no_name(&self) -> String {
        match self.width {
            0 => String::new(),
            width => " ".repeat(1 + width),
        }
    }
}

/// Returns a peer's short id, after its name if it has one.
pub fn label(id: PeerId, name: Option<&Name>) -> String {
    match name {
        Some(name) if *name != Name::default() => format!("{name} ({})", id.short()),
        _ => id.short(),
    }
}

/// Puts the members' names before their short ids in a text. Sentences about a run have only ids, so that the terminal and
/// the page can each add the names in their own way.
pub fn named(text: &str, names: &Names) -> String {
    let mut known = BTreeMap::<_, Vec<_>>::new();
    for (id, name) in names.all() {
        known.entry(id.short()).or_default().push(label(id, Some(&name)));
    }
    let is_border = |character: char| !character.is_ascii_alphanumeric();
    let words = text.split_inclusive(is_border).map(|part| {
        let word = part.trim_end_matches(is_border);
        match known.get(word).map(Vec::as_slice) {
            Some([label]) => part.replacen(word, label, 1),
            _ => part.to_owned(),
        }
    });
    words.collect()
}

/// Lists short ids, with commas between them.
pub fn short_ids(ids: impl IntoIterator<Item = PeerId>) -> String {
    Vec::from_iter(ids.into_iter().map(|id| id.short())).join(", ")
}

/// Returns the number of a terminal's cells that a text fills.
pub fn cells(text: &str) -> usize {
    Span::raw(text).width()
}

#[cfg(test)]
mod tests {
    use coordinatorless::types::Hash;
    use serde_json::{Map, json};

    use super::*;

    fn names(all: &[(PeerId, &str)]) -> Names {
        let (dir, signature) = (tempfile::tempdir().unwrap(), [Hash::default(); 2]);
        let signed = |name| json!({"name": name, "version": 1, "signature": signature});
        let file = Map::from_iter(all.iter().map(|(id, name)| (id.to_string(), signed(name))));
        std::fs::write(dir.path().join("names.json"), json!(file).to_string()).unwrap();
        Names::read(dir.path())
    }

    #[test]
    fn a_name_never_stands_in_the_place_of_a_role() {
        let ids = [1, 2, 3].map(|byte| PeerId([byte; 32]));
        let names = names(&[(ids[0], "founder"), (ids[1], "founder")]);
        let roles = serde_json::from_value(json!({ids[0].to_string(): ["validator", "founder"]})).unwrap();
        let column = NameColumn::with_roles(&names, &roles, &ids);
        let expected = [
            " validator,founder  founder",
            " member             founder",
            " member                    ",
        ];
        assert_eq!(ids.map(|id| column.cell(&id)), expected);
        assert_eq!(column.blank().len(), expected[0].len());
    }

    #[test]
    fn a_short_id_gets_its_name_unless_two_keys_share_it() {
        let [one, other] = [1, 2].map(|byte| PeerId([byte; 32]));
        let mut twin = other;
        twin.0[31] = 0;
        let names = names(&[(one, "Zoë"), (other, "a"), (twin, "b")]);
        assert_eq!(
            named("Yes: 0101010101, 0202020202. 010101010101 … 0101010101", &names),
            "Yes: Zoë (0101010101), 0202020202. 010101010101 … Zoë (0101010101)"
        );
    }
}
