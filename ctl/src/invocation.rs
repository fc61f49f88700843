//! Validates the global flags, and turns them into what a command needs to send requests and print responses.

use crate::{
    cli::Globals,
    client::{Client, Config},
    contexts,
    failure::Failure,
    print::{Format, Printable, Printer},
};

/// The connection settings and printer of a command.
pub(crate) struct Invocation {
    pub(crate) config: Config,
    pub(crate) printer: Printer,
}

impl Invocation {
    /// # Errors
    /// Fails if the global flags are invalid.
    pub(crate) fn new(globals: &Globals) -> Result<Self, Failure> {
        let globals = &contexts::applied(globals)?;
        if globals.debug {
            // Redact secrets.
            let hidden = |secret: &str| if secret.is_empty() { String::new() } else { "(given)".to_owned() };
            let displayed = Globals {
                user: hidden(&globals.user),
                password: hidden(&globals.password),
                auth_jwt_token: hidden(&globals.auth_jwt_token),
                ..globals.clone()
            };
            eprintln!("debug: {displayed:?}");
        }
        let config = Config::new(globals)?;
        config.warn_about_credential_files(globals);
        let printer = Printer::new(Format::parse(&globals.write_out)?, globals.hex);
        Ok(Self { config, printer })
    }

    pub(crate) fn client(&self) -> Client {
        Client::new(self.config.clone())
    }

    pub(crate) fn print(&self, response: &Printable) -> Result<(), Failure> {
        self.printer.print(response)
    }
}
