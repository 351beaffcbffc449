//! The list of commands, which both programs share. `murmur --help` groups them by what a person wants to do.

use clap::Command;

/// Each heading with its commands and their descriptions. The first group has those that a newcomer needs. Only a
/// command's own `--help` shows more than the first paragraph.
#[rustfmt::skip]
const GROUPS: &[(&str, &[(&str, &str)])] = &[
    ("Commands", &[
        ("demo", "Shows a whole run on this machine: peers train and audit each other, one is killed, one joins late, and all earn points."),
        ("init", "Writes a run file that suits a model, a text and the members, with a reason for each value.\n\nIt prints the file. With --days and without --model, it chooses a new model that suits the members' GPUs. A model on the Hub is downloaded, because its weights decide the learning rate. If a large model is to train on CPUs, and you name no card and no speed, the command times a step on this computer."),
        ("new", "Creates a run, prints a ticket for others to join with, and trains until Ctrl-C."),
        ("join", "Joins a run, or continues after a stop, and trains until Ctrl-C.\n\nThe first time, give the ticket. Later, start it with the same --dir and without the ticket: it is the same member, with the same points."),
        ("status", "Shows a peer's round, loss, members, speed and points."),
        ("generate", "Continues a text with a peer's model, or with one from elsewhere."),
        ("export", "Writes a model as a Hugging Face folder for `transformers`, or as a GGUF file for llama.cpp and Ollama."),
    ]),
    ("Prepare a run", &[
        ("plan", "Tells what a run would cost its members: traffic, time and disk, and the settings that would help.\n\nThe figures are computed for equal members. The command creates nothing, and uses no network."),
        ("data", "Prepares, shows and checks training data."),
        ("train", "Trains alone, without a network."),
    ]),
    ("Bring people in", &[
        ("ticket", "Prints a new ticket for others to join with. The peer must be running."),
        ("invite", "Prints a ticket with a pass, for a private or an open run. The peer must be running."),
        ("seat", "Names the owners that have taken a validator's invitation as validators. The peer must be running.\n\nThe invitation comes from `murmur new` or `murmur invite --owners`. The command shows who has taken it, and asks first."),
        ("relay", "Runs a relay for peers that cannot reach each other directly."),
    ]),
    ("Lend your computer", &[
        ("doctor", "Checks whether this machine can take part in a run, and says what to change if not."),
        ("service", "Keeps a peer running after you log out and when this machine restarts, with systemd."),
        ("rest", "Lets a running peer rest for a while. It frees the computer, and goes on by itself."),
    ]),
    ("Follow a run", &[
        ("watch", "Shows a run in the terminal, live."),
        ("web", "Shows a run in the browser, live: its loss, members, ledger, and what the model writes."),
        ("wait", "Waits until a peer reaches a round, a loss or a number of members. The peer may start later."),
        ("eval", "Measures how well a model predicts text.\n\nWithout a text, it reads the text that the run keeps for evaluation. With --tasks, it answers multiple-choice questions."),
    ]),
    ("Steer a run", &[
        ("propose", "Proposes to change settings of the run, to pause or end it, or to go back to an earlier model.\n\nThe amendment passes when members with more than 2/3 of the votes say yes. The peer must be running."),
        ("vote", "Votes for or against an amendment. The peer must be running."),
            ]),
    ("Check work, pay and get paid", &[
        ("ledger", "Shows every member's points, or checks all records of the run."),
        ("audit", "Recomputes what somebody claims, and says whether it is true.\n\nGive a proof file, as `generate --prove` and `eval --prove` write them, or a member and a round of the run."),
        ("payout", "Shows each member's final points, its share of them all, and its payout address.\n\nA community that shares money or anything else can go by this table. Sponsors can also pay through contracts on Ethereum and similar chains."),
        ("offer", "Offers money to a run's members, through a contract on Ethereum or a similar chain."),
        ("work", "Works for money: joins the run that pays this machine best, and moves if another one pays much better."),
    ]),
    ("Other", &[
        ("completions", "Prints a script that completes commands and options in your shell."),
        ("man", "Prints the manual page of murmur, or of one command."),
    ]),
];
/// The options that `-h` shows of the commands that have many. `--help` shows all.
#[rustfmt::skip]
const USUAL_OPTIONS: &[(&str, &[&str])] = &[
    ("demo", &["rounds", "peers", "text", "dir", "cheat"]),
    ("init", &["model", "text", "lora", "open", "tokens", "days", "members", "card", "line"]),
    ("new", &["set", "dir", "private", "open", "wait-for", "rounds", "device", "name"]),
    ("join", &["dir", "device", "threads", "max-disk", "name", "max-upload", "max-traffic", "hours", "payout-address"]),
    ("train", &["set", "dir", "rounds", "device", "threads"]),
    ("generate", &["prompts", "dir", "model", "chat", "max-tokens", "temperature", "json"]),
    ("eval", &["file", "dir", "model", "tasks", "limit", "json"]),
];
/// The line between two groups has a space, because scripts read the list from `Commands:` to the first empty line.
const GAP: &str = " \n";

fn listed() -> impl Iterator<Item = (&'static str, &'static str)> {
    GROUPS.iter().flat_map(|(_, commands)| commands.iter().copied())
}

/// Gives a command its description from the list. Hidden commands are not listed, and stay as they are.
pub fn described(command: Command) -> Command {
    let Some((_, text)) = listed().find(|(name, _)| *name == command.get_name()) else {
        return command;
    };
    let command = with_short_help(command);
    match text.split_once(".\n\n") {
        Some((summary, _)) => command.about(summary).long_about(text),
        None => command.about(text.trim_end_matches('.')).long_about(None),
    }
}

fn with_short_help(command: Command) -> Command {
    let Some((_, usual)) = USUAL_OPTIONS.iter().find(|(name, _)| *name == command.get_name()) else {
        return command;
    };
    command.mut_args(|arg| {
        let is_rare = arg.get_long().is_some_and(|long| !usual.contains(&long));
        arg.hide_short_help(is_rare)
    })
}

/// Adds all commands to `program` without their arguments, which is enough for `murmur --help`.
pub fn outline(program: Command) -> Command {
    grouped(program.subcommands(listed().map(|(name, _)| described(Command::new(name)))))
}

/// Makes the help of `program` list its commands in groups, since clap has headings only for options. Commands that are
/// not listed, such as `help`, come last.
pub(super) fn grouped(program: Command) -> Command {
    let style = *program.get_styles().get_header();
    let heading = |title: &str| format!("{style}{title}:{style:#}\n");
    let (mut left, mut groups) = (entries(&program), Vec::new());
    for &(title, commands) in GROUPS {
        let mut text = heading(title);
        for (name, _) in commands {
            text.extend(left.extract_if(.., |(one, _)| one == name).map(|(_, lines)| lines));
        }
        groups.push(text);
    }
    program.help_template(format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{}\n{}{{options}}{{after-help}}",
        left.iter().fold(groups.join(GAP), |text, (_, lines)| text + lines),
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
