//! Generates `docs/reference/conclavectl.md` from the command definitions, and checks that the page is current.

use clap::{Arg, Command, builder::StyledStr};

const INTRODUCTION: &str = "# conclavectl commands

<!-- Generated from ctl/src/cli by `make generate` -->

`conclavectl help COMMAND` prints the same information. See also [Using conclavectl](../conclavectl.md) and the [exit codes](exit-codes.md).
Every command accepts the options of the first section. A switch can be turned off as `--name=false`.
";

/// Formats help text as one line of Markdown.
fn inline(help: Option<&StyledStr>) -> String {
    let line = help.map(ToString::to_string).unwrap_or_default().split_whitespace().collect::<Vec<_>>().join(" ");
    // After a split at backticks, the odd parts are code and need no escapes.
    let escape = |(n, part): (usize, &str)| match n % 2 {
        0 => part.replace('<', "\\<").replace('*', "\\*"),
        _ => format!("`{part}`"),
    };
    line.split('`').enumerate().map(escape).collect::<String>().replace('|', "\\|")
}

fn argument_row(arg: &Arg) -> String {
    let short = arg.get_short().map(|short| format!("-{short}, ")).unwrap_or_default();
    let name = arg.to_string().replace("[=<BOOL>]", "").replace('|', "\\|");
    let defaults = arg.get_default_values().iter().filter(|value| !value.is_empty() && **value != "false");
    let defaults: Vec<_> = defaults.map(|value| format!("`{}`", value.display())).collect();
    let mut help = inline(arg.get_long_help().or(arg.get_help()));
    let values = arg.get_possible_values().into_iter().filter(|value| !value.is_hide_set());
    let values: Vec<_> = values.map(|value| format!("`{}`", value.get_name())).collect();
    if !values.is_empty() {
        help += &format!(" ({})", values.join(", "));
    }
    format!("| `{short}{name}` | {} | {help} |\n", defaults.join(", "))
}

/// Appends the sections of a command and its subcommands to `page`. `path` is the command as the user types it, such as
/// `conclavectl member add`. The options that all commands share are listed only for the root, at depth 0.
fn describe(command: &mut Command, path: &str, page: &mut String) {
    let depth = path.matches(' ').count();
    let heading = if depth < 2 { "##" } else { "###" };
    *page += &format!("\n{heading} {path}\n\n{}\n", inline(command.get_long_about().or(command.get_about())));
    if !command.has_subcommands() {
        let examples = command.get_after_help().map(|text| format!("\n\n{text}")).unwrap_or_default();
        *page += &format!("\n```text\n{}{examples}\n```\n", command.render_usage());
    }

    let is_common = |arg: &Arg| arg.get_help_heading() == Some(super::GLOBAL) || arg.get_id() == "help";
    let args = command.get_arguments().filter(|arg| !arg.is_hide_set() && (depth == 0 || !is_common(arg)));
    let rows: String = args.filter(|arg| !arg.is_positional() || arg.get_help().is_some()).map(argument_row).collect();
    if !rows.is_empty() {
        *page += &format!("\n| Argument | Default | Description |\n|---|---|---|\n{rows}");
    }

    for child in command.get_subcommands_mut().filter(|child| !child.is_hide_set() && child.get_name() != "help") {
        let path = format!("{path} {}", child.get_name());
        describe(child, &path, page);
    }
}

#[test]
fn the_command_reference_is_current() -> std::io::Result<()> {
    let mut root = super::tree();
    let mut page = INTRODUCTION.to_owned();
    root.build();
    describe(&mut root, "conclavectl", &mut page);

    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/conclavectl.md");
    if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
        std::fs::write(path, &page)?;
    }
    assert!(std::fs::read_to_string(path)? == page, "{path} is out of date; run `make generate`");
    Ok(())
}
