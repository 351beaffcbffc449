//! The complete command line. Each module defines the arguments of its commands and runs them. The doc comments of arguments are the `--help` texts.
//! Commands that need no libtorch are in [`observer::commands`], whose `help.rs` lists and describes all commands.

pub mod audit;
pub mod data;
mod doctor;
pub mod eval;
mod export;
pub mod generate;
mod graph;
mod init;
pub mod member;
mod plan;
mod propose;
mod questions;
mod seat;
mod shell;
mod vote;

use anyhow::Result;
use clap::Subcommand;
use observer::commands::described;

use crate::demo::{self, DemoArgs};
use crate::device::fault;

// A doc comment on this enum would replace the first line of `--help`.
#[derive(Debug, Subcommand)]
#[command(mut_subcommands = described)]
#[allow(clippy::large_enum_variant)] // a process has one
pub enum Command {
    /// One peer of the demo.
    #[command(hide = true)]
    Peer(demo::PeerArgs),
    #[command(after_help = "Example:\n  murmur demo\n  murmur demo --kill founder --rounds 20 --json")]
    Demo(DemoArgs),
    #[command(after_help = "Example:\n  murmur new small --set training.optimizer.lr=0.001")]
    New(member::NewArgs),
    #[command(
        after_help = "Example:\n  murmur join murmur2abc… --dir ~/murmur --max-upload 5M --max-disk 20G\n  murmur join --dir ~/murmur"
    )]
    Join(member::JoinArgs),
    #[command(after_help = "Example:\n  murmur train small --rounds 10")]
    Train(member::TrainArgs),
    #[command(flatten)]
    Observe(observer::commands::Command),
    #[command(
        after_help = "Example:\n  murmur generate --dir ~/murmur \"To be, or not to be\" --max-tokens 200\n  murmur generate --model ./SmolLM2-135M.gguf \"The capital of France is\" --temperature 0"
    )]
    Generate(generate::GenerateArgs),
    #[command(
        after_help = "Example:\n  murmur eval --dir ~/murmur\n  murmur eval --model ./SmolLM2-135M.gguf \"The capital of France is\" --top 5 --json\n  murmur eval --dir ~/murmur --tasks questions.jsonl"
    )]
    Eval(eval::EvalArgs),
    #[command(
        after_help = "Example:\n  murmur export --dir ~/murmur ./model\n  murmur export --dir ~/murmur ./model --gguf\n  murmur export --model ./SmolLM2-135M.gguf ./model"
    )]
    Export(export::ExportArgs),
    #[command(subcommand, after_help = "Example:\n  murmur data prepare ./texts --out ./data")]
    Data(data::DataCommand),
    #[command(
        after_help = "Exit code: 0 true, 1 false or cannot be computed, 2 wrong usage, not a proof, or a proof about another model.\nExample:\n  murmur audit answer.proof --dir ~/murmur\n  murmur audit result.proof --dir ~/murmur --tasks questions.jsonl --sample 100\n  murmur audit --round 12 --member 1f2e3d --dir ~/murmur"
    )]
    Audit(audit::AuditArgs),
    #[command(
        after_help = "Exit code: 0 it can take part, 1 a problem prevents it, 2 wrong usage.\nExample:\n  murmur doctor\n  murmur doctor --full\n  murmur doctor run.toml\n  murmur doctor --dir /mnt/disk/murmur --relay http://203.0.113.7:3340"
    )]
    Doctor(doctor::DoctorArgs),
    #[command(
        after_help = "Example:\n  murmur completions bash | install -Dm644 /dev/stdin ~/.local/share/bash-completion/completions/murmur\n  murmur completions zsh | sudo install -Dm644 /dev/stdin /usr/local/share/zsh/site-functions/_murmur\n  murmur completions fish | install -Dm644 /dev/stdin ~/.config/fish/completions/murmur.fish"
    )]
    Completions(shell::CompletionsArgs),
    #[command(
        after_help = "Example:\n  murmur man join | man -l -\n  murmur man | install -Dm644 /dev/stdin ~/.local/share/man/man1/murmur.1"
    )]
    Man(shell::ManArgs),
    #[command(
        after_help = "Example:\n  murmur propose --restore 4096 --set training.optimizer.lr=0.002 --reason \"loss spike\"\n  murmur propose --set paused=true --reason \"the loss rises\" --yes"
    )]
    Propose(propose::ProposeArgs),
    #[command(after_help = "Example:\n  murmur vote 3fa9 no --dir ~/murmur")]
    Vote(vote::VoteArgs),
    #[command(after_help = "Example:\n  murmur invite --seats 3 --days 7 --dir ~/murmur\n  murmur invite --owners 1")]
    Invite(observer::commands::invite::InviteArgs),
    #[command(after_help = "Example:\n  murmur seat --dir ~/murmur")]
    Seat(seat::SeatArgs),
    #[command(
        after_help = "Example:\n  murmur plan run.toml --members 64 --line 100/20 --tokens-per-sec 3000\n  murmur plan small --members 4,16,64 --set model=135m --json"
    )]
    Plan(plan::PlanArgs),
    #[command(
        after_help = "Example:\n  murmur init --model hf://HuggingFaceTB/SmolLM2-135M-Instruct --text chats.jsonl --lora > run.toml\n  murmur init --model 1b --text ./corpus --tokens 350B --members 128 --line 100/20 --card rtx4090 > run.toml\n  murmur init --text ./corpus --days 14 --members 16 --card 4090,3090 > run.toml"
    )]
    Init(init::InitArgs),
    #[command(after_help = "Example:\n  murmur rest 2h\n  murmur rest 0")]
    Rest(observer::commands::rest::RestArgs),
    /// The steps of `murmur.capture` in Python.
    #[command(subcommand, hide = true)]
    Graph(graph::GraphCommand),
}

/// Defines the program with all commands.
fn program() -> clap::Command {
    Command::augment_subcommands(observer::commands::program())
}

pub fn run(command: Command) -> Result<()> {
    datasets::source::hub::set_spare_tls(|| {
        coordinatorless::net::authorities().client_config(iroh_relay::tls::default_provider())
    });
    fault::explained(|| dispatch(command))
}

fn dispatch(command: Command) -> Result<()> {
    match command {
        Command::Peer(args) => demo::run_peer(&args),
        Command::Demo(args) => demo::run(&args),
        Command::New(args) => member::new(&args),
        Command::Join(args) => member::join(&args),
        Command::Train(args) => member::train(&args),
        Command::Observe(command) => observer::commands::run(command),
        Command::Generate(args) => generate::generate(&args),
        Command::Eval(args) => eval::run(&args),
        Command::Export(args) => export::run(&args),
        Command::Data(command) => data::run(command),
        Command::Audit(args) => audit::run(&args),
        Command::Doctor(args) => doctor::run(&args),
        Command::Completions(args) => shell::completions(&args, program()),
        Command::Man(args) => shell::man(&args, program()),
        Command::Propose(args) => propose::run(&args),
        Command::Vote(args) => vote::run(&args),
        Command::Invite(args) => observer::commands::invite::run(&args),
        Command::Seat(args) => seat::run(&args),
        Command::Plan(args) => plan::run(&args),
        Command::Init(args) => init::run(&args),
        Command::Rest(args) => observer::commands::rest::run(&args),
        Command::Graph(command) => graph::run(command),
    }
}

#[cfg(test)]
mod tests {
    use std::any::TypeId;
    use std::path::PathBuf;

    use clap::{Arg, Command};

    /// The arguments with paths that Murmur only reads.
    const INPUTS: &str =
        "add_text cert file folder key key_file model predecessor prompts run sources tasks text tokenizer";

    #[test]
    fn every_path_to_write_refuses_a_url() {
        let mut commands = vec![super::program()];
        while let Some(command) = commands.pop() {
            commands.extend(command.get_subcommands().cloned());
            for arg in command
                .get_arguments()
                .filter(|arg| arg.get_value_parser().type_id() == TypeId::of::<PathBuf>())
            {
                let (id, parser) = (arg.get_id(), arg.get_value_parser().clone());
                let alone = Command::new("murmur").arg(Arg::new(id).value_parser(parser));
                let takes =
                    |path: &str| observer::arguments::read(alone.clone(), ["murmur".into(), path.into()]).is_ok();
                assert!(takes("./hf:/model"), "{id}");
                assert_eq!(
                    takes("hf://example/model"),
                    INPUTS.split(' ').any(|input| id == input),
                    "{id}"
                );
            }
        }
    }
}
