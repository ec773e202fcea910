//! The manual has every code block that a test runs, and every page and heading that a message, an
//! alert or a comment names.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use expect_test::expect_file;
use regex_lite::Regex;

use crate::support::manual::{LOOKUPS, block};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

/// The directories whose files may name a page. `.ci/site` checks the links between pages.
const DIRECTORIES: [&str; 6] = [".ci", ".github", "benches", "config", "src", "tests"];

/// The expected file names neither pages nor headings, and is sorted by content. If moving a section
/// leaves it unchanged, the tests that run these blocks need not be repeated.
#[test]
fn the_blocks_that_tests_run_are_unchanged() -> lab::Result {
    let mut blocks = Vec::new();
    for (page, heading, phrases) in LOOKUPS {
        for phrase in *phrases {
            blocks.push(block(page, heading, phrase)?.trim_end().to_owned());
        }
    }
    blocks.sort();
    let path = Path::new(ROOT).join("tests/it/transcripts/manual-blocks.txt");
    expect_file![path].assert_eq(&(blocks.join("\n----\n") + "\n"));
    Ok(())
}

#[test]
fn every_named_page_and_heading_exists() -> lab::Result {
    let mut references = BTreeSet::new();
    for directory in DIRECTORIES {
        for file in text_files(&Path::new(ROOT).join(directory))? {
            let text = std::fs::read_to_string(&file)?;
            references
                .extend(find_references(&text).into_iter().map(|found| (found, file.clone())));
        }
    }
    assert!(references.iter().any(|((_, anchor), _)| anchor.is_some()));

    references.retain(|((page, anchor), _)| {
        let Ok(text) = std::fs::read_to_string(Path::new(ROOT).join(page)) else { return true };
        let headings = text.lines().filter(|line| line.starts_with("##"));
        let mut anchors = headings.map(|line| to_anchor(line.trim_start_matches(['#', ' '])));
        anchor.as_ref().is_some_and(|anchor| !anchors.any(|other| other == *anchor))
    });
    assert!(references.is_empty(), "these do not exist: {references:#?}");
    Ok(())
}

#[test]
fn a_reference_is_found_across_the_lines_of_a_string_or_a_comment() {
    let expected = [("docs/operate/backup.md".to_owned(), Some("back-up-etcd".to_owned()))];
    for text in [
        "Follow \\\"Back up \\\n    etcd\\\" in \\\n    docs/operate/backup.md.",
        "# See \"Back up etcd\" in\n# docs/operate/backup.md.",
        "runbook_url: docs/operate/backup.md#back-up-etcd",
    ] {
        assert_eq!(find_references(text), expected, "{text}");
    }
}

/// Returns each page that `text` names, with the anchor of the heading if it names one.
fn find_references(text: &str) -> Vec<(String, Option<String>)> {
    if !text.contains(".md") {
        return Vec::new();
    }
    let line_break = Regex::new(r" ?\\?\n *(//[/!]? |# )?").unwrap();
    let reference = Regex::new(
        r#"(?:"([^"\\]+)\\?" in )?((?:docs|config)/[a-z0-9/-]+(?:/README)?\.md)(?:#([a-z0-9-]+))?"#,
    )
    .unwrap();
    let joined = line_break.replace_all(text, " ");
    let references = reference.captures_iter(&joined).map(|parts| {
        let heading = parts.get(1).or(parts.get(3));
        (parts[2].to_owned(), heading.map(|heading| to_anchor(heading.as_str())))
    });
    references.collect()
}

fn to_anchor(heading: &str) -> String {
    let is_kept = |character: &char| character.is_alphanumeric() || *character == '-';
    heading.to_lowercase().replace(' ', "-").chars().filter(is_kept).collect()
}

/// Lists the files below `directory`, except pages, stored data and Python's caches.
fn text_files(directory: &Path) -> lab::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(directory)? {
        let path = entry?.path();
        if path.ends_with("fixtures") || path.ends_with("__pycache__") {
            continue;
        }
        if path.is_dir() {
            files.extend(text_files(&path)?);
        } else if path.extension().is_none_or(|extension| extension != "md") {
            files.push(path);
        }
    }
    Ok(files)
}
