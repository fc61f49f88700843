//! Lists the web console's files, so that the server can embed them. They are served as written, without a bundler.

use std::{
    error::Error,
    fmt::Write,
    fs,
    path::{Path, PathBuf},
};

const SOURCE: &str = "../console/src";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed={SOURCE}");
    let mut table = String::new();
    list(Path::new(SOURCE), &mut table)?;
    Ok(fs::write(PathBuf::from(std::env::var("OUT_DIR")?).join("console_files.rs"), format!("&[{table}]"))?)
}

fn list(dir: &Path, table: &mut String) -> Result<(), Box<dyn Error>> {
    let mut paths = fs::read_dir(dir)?.map(|entry| entry.map(|entry| entry.path())).collect::<Result<Vec<_>, _>>()?;
    paths.sort();
    for path in paths {
        if path.is_dir() {
            list(&path, table)?;
        } else if let Some(content_type) = content_type(&path) {
            let name = path.strip_prefix(SOURCE)?;
            let body = format!("include_bytes!(concat!(env!(\"CARGO_MANIFEST_DIR\"), \"/\", {path:?}))");
            writeln!(table, "File {{ name: {name:?}, content_type: {content_type:?}, body: {body} }},")?;
        }
    }
    Ok(())
}

/// Returns `None` for files that browsers do not need, such as type declarations.
fn content_type(path: &Path) -> Option<&'static str> {
    match path.extension()?.to_str()? {
        "html" => Some("text/html; charset=utf-8"),
        "js" => Some("text/javascript; charset=utf-8"),
        "css" => Some("text/css; charset=utf-8"),
        "txt" => Some("text/plain; charset=utf-8"),
        "svg" => Some("image/svg+xml"),
        _ => None,
    }
}
