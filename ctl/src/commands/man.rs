//! `man`: manual pages, one for each command.

use std::{fs, io, path::Path};

use clap::Command;
use clap_mangen::{
    Man,
    roff::{Roff, roman},
};

use crate::{
    cli::{GLOBAL, tree},
    failure::{Failure, code},
    print::emit,
};

pub(super) fn run(args: &[String]) -> Result<(), Failure> {
    let mut command = tree().disable_help_subcommand(true);
    command.build();
    let [dir] = args else {
        return match args {
            [] => emit(&page(&command, true).expect("writing to a Vec cannot fail")),
            _ => Err(Failure::bad_args("man takes one argument at most: the directory to write to")),
        };
    };
    fs::create_dir_all(dir)
        .and_then(|()| write(&command, Path::new(dir), true))
        .map_err(|error| Failure::new(code::ERROR, format!("cannot write to {dir}: {error}")))
}

/// The pages of a command and of all below it.
fn write(command: &Command, dir: &Path, is_main_page: bool) -> io::Result<()> {
    let name = command.get_display_name().unwrap_or(command.get_name());
    fs::write(dir.join(format!("{name}.1")), page(command, is_main_page)?)?;
    command
        .get_subcommands()
        .filter(|subcommand| !subcommand.is_hide_set())
        .try_for_each(|subcommand| write(subcommand, dir, false))
}

/// Renders one page. Global options appear only on the main page.
fn page(command: &Command, is_main_page: bool) -> io::Result<Vec<u8>> {
    let examples = command.get_after_help().map(ToString::to_string);
    let command = command.clone().mut_args(|argument| {
        let is_elsewhere = !is_main_page && argument.get_help_heading() == Some(GLOBAL);
        let is_hidden = argument.is_hide_set() || is_elsewhere;
        argument.hide(is_hidden)
    });
    let has_options = command.get_arguments().any(|argument| !argument.is_hide_set());
    let has_commands = command.has_subcommands();
    let source = format!("conclavectl {}", env!("CARGO_PKG_VERSION"));
    let man = Man::new(command).source(source).manual("Conclave");

    let mut out = Vec::new();
    man.render_title(&mut out)?;
    man.render_name_section(&mut out)?;
    man.render_synopsis_section(&mut out)?;
    man.render_description_section(&mut out)?;
    if has_options {
        man.render_options_section(&mut out)?;
    }
    if has_commands {
        man.render_subcommands_section(&mut out)?;
    }

    let mut rest = Roff::new();
    if let Some(examples) = examples {
        // Its lines are laid out by hand.
        rest.control("SH", ["NOTES"]).control("nf", []).text([roman(examples)]).control("fi", []);
    }
    if !is_main_page {
        rest.control("SH", ["SEE ALSO"]).text([roman("conclavectl(1), which has the options of every command")]);
    }
    rest.to_writer(&mut out)?;
    Ok(out)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use super::*;

    #[test]
    fn each_command_has_a_page() {
        let dir = tempfile::tempdir().unwrap();
        run(&[dir.path().to_str().unwrap().to_owned()]).unwrap();
        let read = |name: &str| fs::read_to_string(dir.path().join(name)).unwrap();
        let (first, get) = (read("conclavectl.1"), read("conclavectl-get.1"));
        assert!(first.contains("command\\-timeout") && first.contains("conclavectl\\-get(1)"), "{first}");
        assert!(get.contains("print\\-value\\-only") && !get.contains("command\\-timeout"), "{get}");
        assert!(get.contains("\nconclavectl get a m") || get.contains("  conclavectl get a m"), "{get}");
        assert!(read("conclavectl-lease-keep-alive.1").contains(".SH"));
    }
}
