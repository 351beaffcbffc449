//! The first notice of a new run: `notice` and `notice_link` in its file.

use coordinatorless::config::steering::keys;
use toml::Value;

/// Returns the keys and values that a run stores for them.
pub(super) fn settings(text: Option<String>, link: Option<String>) -> Vec<(String, String)> {
    let given = [(keys::NOTICE, text), (keys::NOTICE_LINK, link)].into_iter();
    let stored = given.filter_map(|(key, text)| Some((key.to_owned(), Value::from(text?).to_string())));
    stored.collect()
}

#[cfg(test)]
mod tests {
    use super::super::tests::{parse, refused};

    #[test]
    fn a_run_stores_a_notice_only_if_it_has_one() {
        let stored = |sets| parse("", sets).unwrap().draft().unwrap();
        assert!(!stored(&[]).to_canonical_toml().contains("notice"));
        let longest = format!("notice={}", "語".repeat(280));
        assert_eq!(stored(&["notice=yes"]).to_typed().steering.notice, "yes");
        let sets = [&longest, "notice_link=http://example.org:80/@us?a=b"];
        let steering = stored(&sets).to_typed().steering;
        assert_eq!(steering.notice.chars().count(), 280);
        assert_eq!(steering.notice_link, "http://example.org:80/@us?a=b");
    }

    #[test]
    fn a_notice_is_one_short_line_and_its_link_leads_where_it_says() {
        for text in [&"a".repeat(281), "a\u{1b}[2J", "a\nb", "a\u{202e}b"] {
            let message = refused("", &[&format!("notice={text}")]);
            assert!(message.contains("one line of at most 280"), "{message}");
        }
        for link in [
            "javascript:alert(1)",
            "example.org",
            "https:///a",
            "https://example.org@example.net",
            "https://example.org\\.example.net",
            "https://ex\u{430}mple.org",
            "https://example.org/a b",
            &format!("https://example.org/{}", "a".repeat(181)),
        ] {
            let message = refused("", &[&format!("notice_link={link}")]);
            assert!(message.contains("an http or https address"), "{message}");
        }
    }
}
