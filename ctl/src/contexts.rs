//! Contexts: named endpoints and credentials in the user's configuration file.
//!
//! *Invariants*
//!
//! - Flags override the environment, which overrides the context ([`File::fill`]; `tests::flags_override_the_context`).
//! - Credentials go only to the endpoints that they were saved for (`tests::credentials_stay_with_their_endpoints`).
//! - Credentials in `ETCDCTL_` variables are dropped if a context may lead to another cluster than they were set for
//!   ([`drop_etcdctl_credentials`]).
//! - The file stores a password's source, never the password.
//! - An invalid file is never written ([`write`]).

use std::{
    collections::BTreeMap,
    env, fs,
    io::{self, Write},
    path::{Path, PathBuf},
    process::Stdio,
};

use conclave_client::{Encryption, Endpoint, passwords_in};
use serde::{Deserialize, Serialize};

use crate::{
    cli::{DEFAULT_ENDPOINT, FlagSource, Globals},
    failure::{Failure, code},
    input,
    print::warn,
};

/// The configuration file.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct File {
    /// The context used unless a flag selects another.
    #[serde(default)]
    pub(crate) current: Option<String>,
    #[serde(default)]
    pub(crate) contexts: BTreeMap<String, Context>,
}

/// Values for the global flags of the same names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "kebab-case", try_from = "RawContext")]
pub(crate) struct Context {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) endpoints: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) cacert: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) cert: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) user: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none", flatten)]
    pub(crate) password: Option<Secret>,
}

/// The source of a password.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Secret {
    /// A file's text without the final line end, or else its exact text.
    PasswordFile(PathBuf),
    /// The first line of a shell command's output.
    PasswordCommand(String),
}

/// A context before validation.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
struct RawContext {
    endpoints: Option<Vec<String>>,
    cacert: Option<String>,
    cert: Option<String>,
    key: Option<String>,
    user: Option<String>,
    password_file: Option<PathBuf>,
    password_command: Option<String>,
}

impl TryFrom<RawContext> for Context {
    type Error = String;

    fn try_from(raw: RawContext) -> Result<Self, String> {
        for endpoint in raw.endpoints.iter().flatten() {
            Endpoint::parse(endpoint)?;
        }
        if raw.endpoints.as_ref().is_some_and(Vec::is_empty) {
            return Err("`endpoints` is empty".to_owned());
        }
        if raw.cert.is_some() != raw.key.is_some() {
            return Err("`cert` and `key` must be set together".to_owned());
        }
        if raw.user.as_ref().is_some_and(|user| user.contains(':')) {
            return Err("`user` must not include a password; use `password-file` or `password-command`".to_owned());
        }

        let password = match (raw.password_file, raw.password_command) {
            (Some(_), Some(_)) => {
                return Err("`password-file` and `password-command` are mutually exclusive".to_owned());
            }
            (Some(file), None) => Some(Secret::PasswordFile(file)),
            (None, command) => command.map(Secret::PasswordCommand),
        };
        if password.is_some() && raw.user.is_none() {
            return Err("a password needs a `user`".to_owned());
        }
        let RawContext { endpoints, cacert, cert, key, user, .. } = raw;
        Ok(Self { endpoints, cacert, cert, key, user, password })
    }
}

impl Secret {
    /// Returns a command's password, or a file's whole text, in which a login finds the password.
    ///
    /// # Errors
    /// Fails if the file or command yields no password.
    pub(crate) fn read(&self) -> Result<String, Failure> {
        let (contents, from) = match self {
            Self::PasswordFile(path) => {
                let contents = fs::File::open(path).and_then(|file| input::read_all(file, input::MAX_PASSWORD_BYTES));
                (contents, path.display().to_string())
            }
            Self::PasswordCommand(command) => {
                let output = conclave_supervisor::run(&["sh".into(), "-c".into(), command.into()], |shell| {
                    shell.stdout(Stdio::piped());
                });
                let output = output.and_then(|output| match output.status.success() {
                    true => Ok(output.stdout),
                    false => Err(io::Error::other(output.status.to_string())),
                });
                (output, format!("`{command}`"))
            }
        };

        let to_failure = |reason: String| Failure::new(code::ERROR, format!("no password from {from}: {reason}"));
        let contents = contents.map_err(|error| to_failure(error.to_string()))?;
        // The text is not decoded yet, because the stored password may include a byte order mark.
        let exact = String::from_utf8(contents).map_err(|_| to_failure("it is not UTF-8 text".to_owned()))?;
        let passwords = passwords_in(&exact, None);
        let trimmed = passwords.first().ok_or_else(|| to_failure("it is empty".to_owned()))?;
        if matches!(self, Self::PasswordFile(_)) {
            return Ok(exact);
        }

        let first_line = trimmed.lines().next().filter(|line| !line.is_empty());
        first_line.map(str::to_owned).ok_or_else(|| to_failure("the first line is empty".to_owned()))
    }
}

/// Returns `$CONCLAVECTL_CONFIG`, or a path in the user's configuration directory if there is one.
pub(crate) fn path() -> Option<PathBuf> {
    let env_var = |name| env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let dir = || env_var("XDG_CONFIG_HOME").or_else(|| Some(env_var("HOME")?.join(".config")));
    env_var("CONCLAVECTL_CONFIG").or_else(|| Some(dir()?.join("conclavectl/config.toml")))
}

/// The text of the file; an empty one if there is none.
pub(crate) fn text(path: &Path) -> Result<String, Failure> {
    match conclave_wire::text::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        read => read.map_err(|error| Failure::new(code::ERROR, format!("cannot read {}: {error}", path.display()))),
    }
}

impl File {
    /// # Errors
    /// Fails with a line number if the file is invalid.
    pub(crate) fn parse(path: &Path, text: &str) -> Result<Self, Failure> {
        let invalid = |offset: Option<usize>, reason: &str| {
            let line = offset.map_or(1, |offset| 1 + text[..offset.min(text.len())].matches('\n').count());
            let reason = reason.lines().collect::<Vec<_>>().join(" ");
            Failure::new(code::ERROR, format!("{}, line {line}: {reason}", path.display()))
        };
        let file: Self = toml_edit::de::from_str(text)
            .map_err(|error| invalid(error.span().map(|span| span.start), error.message()))?;
        if let Some(current) = file.current.as_ref().filter(|current| !file.contexts.contains_key(*current)) {
            let document = toml_edit::Document::parse(text).expect("it was parsed before");
            let offset = document.get("current").and_then(toml_edit::Item::span);
            return Err(invalid(offset.map(|span| span.start), &format!("there is no context {current:?}")));
        }
        Ok(file)
    }

    /// # Errors
    /// If there is none of this name.
    pub(crate) fn get(&self, name: &str) -> Result<&Context, Failure> {
        self.contexts.get(name).ok_or_else(|| {
            let all = self.contexts.keys().map(String::as_str).collect::<Vec<_>>().join(", ");
            let all = if all.is_empty() {
                "none; create one with `conclavectl context set NAME --endpoints=URLS`".to_owned()
            } else {
                all
            };
            Failure::new(code::ERROR, format!("there is no context {name:?}"))
                .hint(format!("Available contexts: {all}."))
        })
    }

    /// Applies the context to settings that neither flags nor the environment set.
    ///
    /// Whether the context's credentials are used depends on the endpoints that the user gave:
    ///
    /// | Endpoints from flags or the environment | The context supplies |
    /// |---|---|
    /// | None | Endpoints and credentials |
    /// | Some or all of the context's | Credentials |
    /// | Others, on the command line together with `--context` | Credentials |
    /// | Others, in any other way | Nothing |
    fn fill(&self, globals: &mut Globals) -> Result<(), Failure> {
        // `globals.sources` has an entry for each flag that the command line or the environment set.
        let name = if globals.sources.contains_key("context") { Some(&globals.context) } else { self.current.as_ref() };
        let Some(name) = name.filter(|name| !name.is_empty()).cloned() else { return Ok(()) };
        let Context { endpoints, cacert, cert, key, user, password } = self.get(&name)?.clone();

        let context_endpoints = endpoints.unwrap_or_else(|| vec![DEFAULT_ENDPOINT.to_owned()]);
        // With `--discovery-srv`, the endpoints that were found in DNS have already replaced `globals.endpoints`.
        let endpoints_flag = if globals.discovery_srv.is_empty() { "endpoints" } else { "discovery-srv" };
        let endpoints_source = globals.sources.get(endpoints_flag);
        let are_both_on_command_line = endpoints_source == Some(&FlagSource::CommandLine)
            && globals.sources.get("context") == Some(&FlagSource::CommandLine);
        if endpoints_source.is_none() {
            // `globals` still has the default endpoint, for which any credentials in `ETCDCTL_` variables were meant.
            // They must not go to another address.
            if !is_subset(&context_endpoints, &globals.endpoints) {
                drop_etcdctl_credentials(globals, &name);
            }
            globals.endpoints = context_endpoints;
        } else if are_both_on_command_line {
            // The command line names the cluster in full, and `ETCDCTL_` variables may have been set for another.
            drop_etcdctl_credentials(globals, &name);
        } else if !is_subset(&globals.endpoints, &context_endpoints) {
            // The user chose other endpoints, so nothing of the context applies.
            if user.is_some() || cert.is_some() || cacert.is_some() {
                warn(format_args!(
                    "the credentials of context {name:?} are not used for other endpoints; pass both --context and --endpoints to use them"
                ));
            }
            return Ok(());
        }

        let is_set = |name: &str| globals.sources.contains_key(name);
        if let Some(cacert) = cacert
            && !is_set("cacert")
        {
            globals.cacert = cacert;
        }
        if let (Some(cert), Some(key)) = (cert, key)
            && !is_set("cert")
            && !is_set("key")
        {
            globals.cert = cert;
            globals.key = key;
        }
        if let Some(user) = user
            && !is_set("user")
            && !is_set("auth-jwt-token")
            && globals.token_file.is_empty()
        {
            globals.user = user;
            globals.secret = if is_set("password") { None } else { password };
        }
        Ok(())
    }
}

/// Whether each of `endpoints` has the address of one of `known`, with no weaker encryption.
fn is_subset(endpoints: &[String], known: &[String]) -> bool {
    let known: Vec<_> = known.iter().filter_map(|text| Endpoint::parse(text.trim()).ok()).collect();
    let is_known = |given: Endpoint| {
        let mut same = known.iter().filter(|known| known.place == given.place);
        same.any(|known| known.tls == given.tls || known.tls == Encryption::Never || given.tls == Encryption::Always)
    };
    endpoints.iter().all(|text| Endpoint::parse(text.trim()).is_ok_and(is_known))
}

/// Clears the credentials from `ETCDCTL_` variables: etcdctl has no contexts, so they were not meant for a context's
/// endpoints. Their flags also leave `sources`, so `File::fill` sees them as unset and supplies the context's values.
fn drop_etcdctl_credentials(globals: &mut Globals, context: &str) {
    let Globals { user, password, password_file, auth_jwt_token, token_file, cert, key, sources, .. } = globals;
    for (flag, value) in [
        ("user", user),
        ("password", password),
        ("password-file", password_file),
        ("auth-jwt-token", auth_jwt_token),
        ("token-file", token_file),
        ("cert", cert),
        ("key", key),
    ] {
        if sources.get(flag) == Some(&FlagSource::EtcdEnvironment) {
            sources.remove(flag);
            value.clear();
            let name = flag.to_uppercase().replace('-', "_");
            warn(format_args!(
                "ETCDCTL_{name} is not used for the endpoints of context {context:?}; set CONCLAVECTL_{name} instead"
            ));
        }
    }
}

/// Returns the flags with the context applied.
///
/// # Errors
/// Fails if the file is invalid or lacks the requested context.
pub(crate) fn applied(globals: &Globals) -> Result<Globals, Failure> {
    let mut globals = globals.clone();
    // `--context=` disables contexts.
    let is_disabled = globals.sources.contains_key("context") && globals.context.is_empty();
    if !is_disabled && let Some(path) = path() {
        // A process that has dropped root's rights often keeps root's `$HOME`, which it cannot search.
        let is_requested = globals.sources.contains_key("context")
            || env::var_os("CONCLAVECTL_CONFIG").is_some_and(|file| !file.is_empty());
        if is_requested || path.exists() {
            let text = text(&path).map_err(|failure| failure.hint("Pass --context= to run without contexts."))?;
            File::parse(&path, &text)?.fill(&mut globals)?;
        }
    }
    Ok(globals)
}

/// Validates `text` and atomically replaces the file, readable only by its owner.
pub(crate) fn write(path: &Path, text: &str) -> Result<(), Failure> {
    File::parse(path, text)?;
    let replace_file = || {
        // Replace a symlink's target, not the link.
        let path = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
        let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
        fs::create_dir_all(dir)?;
        let mut file = tempfile::NamedTempFile::new_in(dir)?;
        file.write_all(text.as_bytes())?;
        file.as_file().sync_all()?;
        file.persist(&path)?;
        io::Result::Ok(())
    };
    replace_file().map_err(|error| Failure::new(code::ERROR, format!("cannot write {}: {error}", path.display())))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use std::os::unix::fs::PermissionsExt;

    use super::*;
    use crate::cli::{Read, read};

    const TEXT: &str = r#"
current = "lab"

[contexts.lab]
endpoints = ["a:1", "b:2"]
cert = "/c"
key = "/k"
user = "alice"
password-file = "/secret"

[contexts.prod]
endpoints = ["https://m1:2379"]
"#;

    fn filled(line: &str, environment: &[(&str, &str)]) -> Result<Globals, Failure> {
        let line = format!("conclavectl version {line}");
        let environment: Vec<_> = environment.iter().map(|(name, value)| (name.into(), value.into())).collect();
        let Read::Run(cli) = read(line.split_whitespace().map(Into::into), &environment, &mut |_| {})? else {
            panic!()
        };
        let mut globals = cli.globals;
        File::parse(Path::new("f"), TEXT)?.fill(&mut globals)?;
        Ok(globals)
    }

    #[test]
    fn flags_override_the_context() {
        let globals = filled("", &[]).unwrap();
        assert_eq!((globals.endpoints.len(), globals.cert.as_str(), globals.user.as_str()), (2, "/c", "alice"));
        assert_eq!(globals.secret, Some(Secret::PasswordFile("/secret".into())));
        assert_eq!(filled("--endpoints=c:3", &[]).unwrap().endpoints, ["c:3"]);
        assert_eq!(filled("", &[("ETCDCTL_ENDPOINTS", "d:4")]).unwrap().endpoints, ["d:4"]);
        assert_eq!(filled("--context=prod", &[]).unwrap().endpoints, ["https://m1:2379"]);
        assert_eq!(filled("", &[("CONCLAVECTL_CONTEXT", "prod")]).unwrap().endpoints, ["https://m1:2379"]);
        // Never mix half of a credential pair from a flag with half from the context.
        let globals = filled("--cert=/mine --user=bob", &[]).unwrap();
        assert_eq!((globals.cert.as_str(), globals.key.as_str(), globals.user.as_str()), ("/mine", "", "bob"));
        assert_eq!((globals.secret, filled("--password=x", &[]).unwrap().secret), (None, None));
        assert!(filled("--context=moon", &[]).unwrap_err().to_string().contains("Available contexts: lab, prod."));
    }

    #[test]
    fn credentials_stay_with_their_endpoints() {
        let elsewhere = [("ETCDCTL_ENDPOINTS", "c:3")];
        for (line, environment, are_used) in [
            ("--endpoints=b:2", &[][..], true),
            ("--endpoints=https://a:1", &[], true),
            ("--endpoints=c:3 --context=lab", &[], true),
            ("--endpoints=a:1,c:3", &[], false),
            ("--endpoints=http://a:1", &[], false),
            ("--discovery-srv=other.test", &[], false),
            ("", &elsewhere, false),
            ("--context=lab", &elsewhere, false),
            ("--endpoints=c:3", &[("CONCLAVECTL_CONTEXT", "lab")], false),
        ] {
            let globals = filled(line, environment).unwrap();
            assert_eq!(
                [globals.secret.is_some(), globals.user == "alice", globals.cert == "/c"],
                [are_used; 3],
                "{line}"
            );
        }
        assert_eq!(filled("", &[("ETCDCTL_USER", "bob:secret")]).unwrap().user, "alice");
        assert_eq!(filled("", &[("CONCLAVECTL_USER", "bob:secret")]).unwrap().user, "bob:secret");
    }

    #[test]
    fn an_explicit_context_replaces_the_credentials_of_etcdctl() {
        let exported = [
            ("ETCDCTL_ENDPOINTS", "m1:2379"),
            ("ETCDCTL_USER", "bob"),
            ("ETCDCTL_PASSWORD", "exported"),
            ("ETCDCTL_AUTH_JWT_TOKEN", "token"),
            ("ETCDCTL_CERT", "/bob.crt"),
            ("ETCDCTL_KEY", "/bob.key"),
        ];
        for endpoints in ["--endpoints=a:1", "--endpoints=c:3"] {
            let globals = filled(&format!("--context=lab {endpoints}"), &exported).unwrap();
            assert_eq!(globals.secret, Some(Secret::PasswordFile("/secret".into())), "{endpoints}");
            assert_eq!([globals.user, globals.cert, globals.key], ["alice", "/c", "/k"], "{endpoints}");
            assert_eq!([globals.password, globals.auth_jwt_token], ["", ""], "{endpoints}");

            let without_context = filled(endpoints, &exported).unwrap();
            assert_eq!([without_context.user, without_context.password], ["bob", "exported"], "{endpoints}");
        }
    }

    #[test]
    fn errors_name_the_line() {
        for (text, error) in [
            ("\n[contexts.a]\npassword = \"x\"\n", "f, line 3: unknown field `password`"),
            ("[contexts.a]\nendpoints = [\"a:1\"]\nendpoints = []\n", "f, line 3: duplicate key"),
            ("\n\ncurrent = \"b\"\n", "f, line 3: there is no context \"b\""),
            ("[contexts.b]\n\n[contexts.a]\nendpoints = [\"a\"]\n", "f, line 3: endpoint \"a\" has no port"),
            ("[contexts.a]\ncert = \"/c\"\n", "f, line 1: `cert` and `key` must be set together"),
            ("[contexts.a]\nuser = \"a:secret\"\n", "f, line 1: `user` must not include a password"),
            ("[contexts.a]\npassword-file = \"/c\"\n", "f, line 1: a password needs a `user`"),
            ("contexts = 1", "f, line 1: invalid type"),
        ] {
            let failure = File::parse(Path::new("f"), text).unwrap_err();
            assert!(failure.text().starts_with(error), "{failure}");
        }
    }

    #[test]
    fn the_file_is_private_and_validated_before_writing() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("new/config.toml");
        write(&path, TEXT).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert!(write(&path, "current = 1").is_err());
        assert_eq!(text(&path).unwrap(), TEXT);
    }

    #[test]
    fn passwords_come_from_a_file_or_command() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let read = |text: &str| {
            fs::write(&file, text).unwrap();
            Secret::PasswordFile(file.path().into()).read()
        };
        for text in ["secret\n", "\u{feff}secret\r\n"] {
            assert_eq!(passwords_in(&read(text).unwrap(), None), ["secret", text]);
        }
        assert!(read("").is_err());
        assert!(Secret::PasswordFile("/nowhere".into()).read().is_err());
    }
}
