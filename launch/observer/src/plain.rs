//! Keeps the text of users and models from acting as markup or as commands of a terminal.

use std::io::IsTerminal;

/// Escapes a line for Markdown, so that it shows as it is: without images, links or HTML.
pub fn markdown(text: &str) -> String {
    let mut escaped = String::new();
    for character in text.chars() {
        // A hyphen means something only at the start of a line.
        if character.is_ascii_punctuation() && (character != '-' || escaped.is_empty()) {
            escaped.push('\\');
        }
        escaped.push(if character.is_control() { ' ' } else { character });
    }
    escaped
}

/// Replaces the control characters other than line break and tab. Drops carriage returns, which many texts have before
/// each line break, and with which a text could overwrite a line.
pub fn for_terminal(text: &str) -> String {
    let is_command = |character: char| character.is_control() && !matches!(character, '\n' | '\t');
    text.replace('\r', "").replace(is_command, "\u{fffd}")
}

/// Applies [`for_terminal`] if stdout is a terminal. Files and pipes get the exact text.
pub fn for_stdout(text: &str) -> String {
    match std::io::stdout().is_terminal() {
        true => for_terminal(text),
        false => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markup_and_terminal_commands_become_text() {
        assert_eq!(markdown("![](x) <b>a-b\n"), r"\!\[\]\(x\) \<b\>a-b ");
        assert_eq!(for_terminal("a\x1b[2J\u{9b}\tü\r\n"), "a\u{fffd}[2J\u{fffd}\tü\n");
    }
}
