//! Completions for shells.

use clap::{Arg, ArgAction, Command, builder::PossibleValuesParser};
use clap_complete::{Shell, generate};

use super::flags::{FLAGS, Kind};

/// Returns the completion script for the flags and `commands`, or `None` for an unknown shell.
#[must_use]
pub fn completion(shell: &str, commands: impl IntoIterator<Item = Command>) -> Option<String> {
    let shell = match shell {
        "bash" => Shell::Bash,
        "zsh" => Shell::Zsh,
        "fish" => Shell::Fish,
        _ => return None,
    };
    let mut script = Vec::new();
    generate(shell, &mut command().subcommands(commands), "conclave", &mut script);
    Some(String::from_utf8(script).expect("clap writes UTF-8"))
}

/// Converts the flag table to a clap command. clap only generates completions; it does not parse these flags.
fn command() -> Command {
    let shells = PossibleValuesParser::new(["bash", "zsh", "fish"]);
    let completion = Command::new("completion")
        .about("Print completions for a shell")
        .arg(Arg::new("shell").required(true).value_parser(shells));
    FLAGS.iter().fold(Command::new("conclave").disable_version_flag(true).subcommand(completion), |command, flag| {
        let argument = Arg::new(flag.name).long(flag.name).help(flag.help);
        command.arg(match flag.kind {
            Kind::Bool => argument.action(ArgAction::SetTrue),
            Kind::Choice(words) | Kind::Word(words) => argument.value_parser(PossibleValuesParser::new(words)),
            Kind::Text | Kind::Gates | Kind::Origins | Kind::Number | Kind::Signed | Kind::Duration | Kind::Urls => {
                argument
            }
        })
    })
}
