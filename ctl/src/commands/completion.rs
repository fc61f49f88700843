//! `completion`: prints a shell's completion script.

use clap_complete::{Shell, generate};

use crate::{
    cli::tree,
    failure::{Failure, code},
    print::{emit, quote},
};

pub(super) fn run(args: &[String]) -> Result<(), Failure> {
    let [name] = args else {
        return Err(Failure::new(code::ERROR, format!("accepts 1 arg(s), received {}", args.len()))
            .hint("`conclavectl completion bash` (or zsh, fish, powershell) prints a script to be sourced."));
    };
    let shell = match name.as_str() {
        "bash" => Shell::Bash,
        "zsh" => Shell::Zsh,
        "fish" => Shell::Fish,
        "powershell" => Shell::PowerShell,
        _ => {
            let name = quote(name.as_bytes());
            return Err(Failure::new(code::ERROR, format!("invalid argument {name} for \"conclavectl completion\"")));
        }
    };
    let mut script = Vec::new();
    generate(shell, &mut tree(), "conclavectl", &mut script);
    emit(&script)
}
