//! The modules in `src` depend on each other in one direction only. The compiler cannot enforce
//! that within one crate.

use std::path::{Path, PathBuf};

/// From top to bottom. The modules from `telemetry` on are shared. The helpers for unit tests are not
/// listed, and lie below all of these.
const LAYERS: [&str; 19] = [
    "main",
    "cli",
    "commands",
    "daemon",
    "server",
    "keyring",
    "transit",
    "vault",
    "telemetry",
    "tls",
    "health",
    "config",
    "validity",
    "error_chain",
    "clock",
    "secret",
    "task",
    "text",
    "file",
];

#[test]
fn no_module_imports_a_layer_above_it() -> lab::Result {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    for layer in LAYERS {
        assert!(source.join(layer).with_extension("rs").exists(), "there is no module {layer}");
    }

    let mut violations = Vec::new();
    for file in rust_files(&source)? {
        let module = file.strip_prefix(&source)?.with_extension("");
        let imported = top_level_imports(&std::fs::read_to_string(&file)?, module.iter().count());
        for layer in LAYERS.iter().take_while(|layer| !module.starts_with(layer)) {
            if imported.iter().any(|name| name == layer) {
                violations.push(format!("src/{}.rs imports {layer}", module.display()));
            }
        }
    }
    assert!(violations.is_empty(), "{violations:#?}");
    Ok(())
}

#[test]
fn every_form_of_import_is_recognized() {
    for code in [
        "use crate::commands::etcd;",
        "use crate::commands as other;",
        "use crate::{\n    clock::{Deadline, node_time},\n    commands,\n};",
        "use super::super::commands::etcd;",
        "let value = crate::commands::etcd::value::parse(bytes);",
    ] {
        assert!(top_level_imports(code, 2).contains(&"commands".to_owned()), "{code}");
    }
    assert!(top_level_imports("/// See [`crate::commands`].", 2).is_empty());
}

/// Returns the names that follow the crate's root in the paths in `text`, which is the source of a
/// module at the given depth. For a group of imports, it returns every name in the group.
fn top_level_imports(text: &str, depth: usize) -> Vec<String> {
    let lines: Vec<_> = text.lines().filter(|line| !line.trim_start().starts_with("//")).collect();
    let code = lines.join("\n").replace(&"super::".repeat(depth), "crate::");

    let mut imported = Vec::new();
    for rest in code.split("crate::").skip(1) {
        let statement = rest.split_once(';').map_or(rest, |(statement, _)| statement);
        let mut names =
            statement.split(|c: char| !c.is_alphanumeric() && c != '_').map(str::to_owned);
        if statement.starts_with('{') {
            imported.extend(names);
        } else {
            imported.extend(names.next());
        }
    }
    imported
}

fn rust_files(directory: &Path) -> lab::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            files.extend(rust_files(&path)?);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            files.push(path);
        }
    }
    Ok(files)
}
