//! Groups the commands in `murmur --help` by what a person wants to do. clap has headings only for options.

use clap::Command;

/// Each heading with its commands. The first group has those that a newcomer needs.
const GROUPS: [(&str, &[&str]); 8] = [
    ("Commands", &["demo", "new", "join"]),
    ("Prepare a run", &["init", "plan", "data", "train"]),
    ("Bring people in", &["ticket", "invite", "relay"]),
    ("Lend your computer", &["doctor", "service", "rest"]),
    ("Follow a run", &["status", "watch", "web", "wait"]),
    ("Steer a run", &["propose", "vote"]),
    ("Use the model", &["generate", "eval", "export"]),
    (
        "Check work, pay and get paid",
        &["ledger", "audit", "payout", "offer", "work"],
    ),
];
/// The heading of the commands that no group names.
const OTHER: &str = "Other";
/// The line between two groups has a space, because scripts read the list from `Commands:` to the first empty line.
const GAP: &str = " \n";

/// Makes the help of `program` list its commands in groups. The program must have all its commands already.
pub fn grouped(program: Command) -> Command {
    let style = *program.get_styles().get_header();
    let heading = |title: &str| format!("{style}{title}:{style:#}\n");
    let (mut left, mut groups) = (entries(&program), Vec::new());
    for (title, names) in GROUPS {
        let mut text = heading(title);
        for name in names {
            text.extend(left.extract_if(.., |(one, _)| one == name).map(|(_, lines)| lines));
        }
        groups.push(text);
    }
    groups.push(left.iter().fold(heading(OTHER), |text, (_, lines)| text + lines));
    program.help_template(format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{}\n{}{{options}}{{after-help}}",
        groups.join(GAP),
        heading("Options")
    ))
}

/// Returns the name of each visible command, and its lines as clap aligns, wraps and colours them.
fn entries(program: &Command) -> Vec<(String, String)> {
    let list = program.clone().help_template("{subcommands}").render_help();
    let mut entries: Vec<(String, String)> = Vec::new();
    for (plain, styled) in list.to_string().lines().zip(list.ansi().to_string().lines()) {
        let Some(word) = plain.split_whitespace().next() else {
            continue;
        };
        match entries.last_mut().filter(|_| plain.starts_with("   ")) {
            Some((_, lines)) => lines.extend([styled, "\n"]),
            None => entries.push((word.to_owned(), format!("{styled}\n"))),
        }
    }
    entries
}
