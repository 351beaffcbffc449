//! Import rules for crates, modules and files. The rules are the tables below; edit them when crates or modules change.
//!
//! The test reads the sources as text. It knows `use` declarations, grouped imports and paths within code, and ignores
//! comments, strings and test modules. A module may re-export its own submodules (`pub use`); that is no import.
#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// Each crate with the crates of this workspace that it may import. A crate that is not listed, such as `launch/lab`,
/// may import all listed crates, and none may import it.
const CRATES: &[(&str, &[&str])] = &[
    ("murmur-files", &[]),
    ("datasets", &["murmur-files"]),
    ("murmur-settings", &[]),
    ("murmur-released", &[]),
    (
        "coordinatorless",
        &["murmur-files", "murmur-released", "murmur-settings"],
    ),
    ("trainer", &["datasets", "murmur-files", "murmur-settings"]),
    ("gradient-verify", &["trainer", "datasets", "coordinatorless"]),
    ("observer", &["coordinatorless", "murmur-files"]),
    (
        "launch",
        &[
            "trainer",
            "datasets",
            "coordinatorless",
            "gradient-verify",
            "observer",
            "murmur-files",
        ],
    ),
];

/// The modules of a crate in order: each may import only those before it. A submodule may have its own place in this
/// order, such as `commands::data`; otherwise the place of its parent counts. Every module of these crates must
/// have a place.
const LAYERS: &[(&str, &[&str])] = &[
    (
        "coordinatorless",
        &[
            "evm",
            "types",
            "journal",
            "notice",
            "names",
            "config",
            "wire",
            "released::entries",
            "pass",
            "ticket",
            "voters",
            "fault_injection",
            "agreement",
            "chain",
            "economics",
            "store",
            "released",
            "journal::stored",
            "spread",
            "protocol",
            "net",
            "node",
            "sim",
        ],
    ),
    (
        "trainer",
        &[
            "config",
            "parallel",
            "hashing",
            "placement",
            "cpu",
            "transfer",
            "encoding",
            "packed",
            "device",
            "graph",
            "model",
            "kernels",
            "decoder",
            "backend",
            "sketch",
            "gradient",
            "optimizer",
            "memory",
            "collective",
            "local_round",
            "sandbox",
            "data_parallel",
            "codec",
            "aggregate",
            "outer_step",
            "sums",
            "scale",
            "architecture",
            "checkpoint",
            "eval",
            "generate",
            "exact_matmul",
        ],
    ),
    (
        "gradient-verify",
        &[
            "bytes",
            "merkle",
            "openings",
            "verdict",
            "noise",
            "omissions",
            "replay",
            "examination",
            "speed",
            "lottery",
            "proof",
        ],
    ),
    (
        "launch/observer",
        &[
            "relay_limit",
            "program",
            "spinning",
            "typed",
            "output",
            "arguments",
            "plain",
            "roles",
            "names",
            "folders",
            "mounts",
            "libtorch",
            "allowance",
            "stored_state",
            "peer_dir",
            "ethereum",
            "signals",
            "passes",
            "owners",
            "carried",
            "successor",
            "health",
            "rest",
            "about",
            "place",
            "validators",
            "seats",
            "standing",
            "awaited",
            "tally",
            "outlook",
            "amendments",
            "repairs",
            "end",
            "pay",
            "sets",
            "accuracy",
            "held_out",
            "outbox",
            "unpaid",
            "events",
            "phase",
            "next_steps",
            "peer_view",
            "slots",
            "news",
            "commands::help",
            "commands::rest",
            "commands::ledger",
            "commands::current",
            "commands::payout",
            "commands::status",
            "commands::invite",
            "commands::offer",
            "commands::work",
            "commands::relay",
            "commands::web",
            "commands::watch",
            "commands::service",
            // The module `commands` itself lists all commands, so it comes after them.
            "commands",
        ],
    ),
    (
        "launch",
        &[
            "model",
            "model::vocabulary",
            "chat",
            "scoring",
            "device",
            "model::captured",
            "cache",
            "model::capturing",
            "prepared_ahead",
            "trainer_config",
            "model::base_files",
            "model::hub",
            "ids",
            "run_file",
            "peer_files",
            "model::start_model",
            "model::base_model",
            "model::learned",
            "model::gguf",
            "model::folder",
            "model::source",
            "forecast::card",
            "peer::archive",
            "peer::attendance",
            "peer::settings",
            "peer::data",
            "peer::context",
            "peer::round_start",
            "peer::accumulators",
            "peer::resources",
            "peer::unpaid",
            "peer::divergence",
            "peer::learning",
            "peer::duty",
            "peer::copying",
            "peer::waiting",
            "peer::seating",
            "peer::remedy",
            "peer::state",
            "peer::serving",
            "peer::compute",
            "peer::meet",
            "peer::steering",
            "peer::joining",
            "peer::reporter",
            "peer::lifecycle",
            "peer",
            "forecast",
            "init",
            "commands::plan",
            "commands::graph",
            "commands::data",
            "commands::init",
            "commands::doctor",
            "commands::member",
            "commands::questions",
            "commands::audit",
            "commands::export",
            "commands::generate",
            "commands::eval",
            "commands::shell",
            "commands::vote",
            "commands::propose",
            "commands::seat",
            "demo",
            "commands",
        ],
    ),
];

/// The files besides `main.rs` that are the root of a program.
const PROGRAMS: &[(&str, &str)] = &[("launch", "compute")];

/// Modules whose files never import each other in a circle. An empty name stands for the whole crate.
const NO_CIRCLES: &[(&str, &str)] = &[
    ("datasets", ""),
    ("trainer", ""),
    ("gradient-verify", ""),
    ("coordinatorless", "agreement"),
    ("coordinatorless", "chain"),
    ("coordinatorless", "node"),
    ("launch", ""),
    ("launch/observer", ""),
    ("launch/lab", ""),
];

/// Each entry has a folder, the types that combine its parts, and the only files of the folder that may name these
/// types. All other files are parts: each keeps its own state and does not use the types that combine them.
const WHOLES: &[(&str, &[&str], &[&str])] = &[
    (
        "coordinatorless/src/node",
        &["Driver", "State"],
        &["driver.rs", "driver"],
    ),
    ("coordinatorless/src/protocol", &["State"], &["state"]),
    // The parts are the owners of the chain's state.
    (
        "coordinatorless/src/chain",
        &["ChainState", "Transition", "Rules"],
        &[
            "apply.rs",
            "apply",
            "rules.rs",
            "state.rs",
            "genesis.rs",
            "gathering.rs",
            "stored.rs",
            "history",
            "checks/trace_proof.rs",
            "tests.rs",
            "tests",
        ],
    ),
];

/// Modules that a crate must not use. Audits get all data as bytes from their caller, so they need no network.
const NEVER: &[(&str, &[&str])] = &[("gradient-verify", &["coordinatorless::net", "coordinatorless::node"])];

const COMPUTING: &[&str] = &["trainer/src/decoder", "trainer/src/optimizer"];

/// Each entry has some code, the folders in which it is forbidden, and the exceptions. Tests do not count.
const CONFINED: &[(&str, &[&str], &[&str])] = &[
    // Only the migration knows the rules of released protocols.
    (
        "murmur_released",
        &["coordinatorless/src"],
        &["history/migration.rs", "history/released.rs", "config/agreed.rs"],
    ),
    // The passes and the optimizers leave the kind of device to the backends. Muon only sizes its batches by it.
    ("is_cuda", COMPUTING, &[]),
    ("Device::Cuda", COMPUTING, &[]),
    ("Device::Cpu", COMPUTING, &["optimizer/muon.rs"]),
    // A path through the parent would hide a circle.
    ("crate::chain::ChainState", &["coordinatorless/src/chain"], &[]),
];

#[test]
fn confined_code_stays_in_its_place() {
    for (code, folders, exceptions) in CONFINED {
        let wanted = tokens(code);
        for file in folders.iter().flat_map(|folder| rust_files(&root().join(folder))) {
            let name = file.strip_prefix(root()).unwrap().to_str().unwrap();
            let source = fs::read_to_string(&file).unwrap();
            let found = tokens(source.split("\nmod tests {").next().unwrap());
            let is_allowed = exceptions.iter().chain(&["/tests"]).any(|part| name.contains(part));
            assert!(
                is_allowed || !found.windows(wanted.len()).any(|some| some == wanted),
                "{name} has {code}"
            );
        }
    }
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

#[test]
fn crates_import_only_what_they_may() {
    let workspace = fs::read_to_string(root().join("Cargo.toml")).unwrap();
    let members = workspace
        .split("members = [")
        .nth(1)
        .unwrap()
        .split(']')
        .next()
        .unwrap();
    let manifests: Vec<String> = members
        .split('"')
        .skip(1)
        .step_by(2)
        .map(|member| fs::read_to_string(root().join(member).join("Cargo.toml")).unwrap())
        .collect();
    let names: Vec<&str> = manifests.iter().map(|manifest| package(manifest)).collect();
    assert!(CRATES.iter().all(|(name, _)| names.contains(name)), "{names:?}");
    for (name, manifest) in names.iter().zip(&manifests) {
        let allowed = CRATES
            .iter()
            .find(|(listed, _)| listed == name)
            .map(|(_, allowed)| *allowed);
        for import in dependencies(manifest, &names) {
            let listed = CRATES.iter().any(|(listed, _)| *listed == import);
            assert!(
                listed && allowed.is_none_or(|allowed| allowed.contains(&import)),
                "{name} imports {import}"
            );
        }
    }
}

#[test]
fn modules_import_only_those_before_them() {
    for (name, layers) in LAYERS {
        let sources = Sources::read(&root().join(name).join("src"));
        // The longest name that fits is the module's own place or that of its nearest parent.
        let level = |module: &[String]| {
            let path = format!("{}::", module.join("::"));
            let fitting = (0..layers.len()).filter(|&level| path.starts_with(&format!("{}::", layers[level])));
            fitting.max_by_key(|&level| layers[level].len())
        };
        // The roots of the library and of its programs stand above all modules.
        let is_root = |module: &Module| module.is_empty() || PROGRAMS.contains(&(name, &module.join("::")));
        for module in sources.modules.keys().filter(|module| !is_root(module)) {
            assert!(
                level(module).is_some(),
                "{name}: give {} a place in LAYERS",
                module.join("::")
            );
        }
        for (from, to) in sources.imports() {
            if let (Some(from_level), Some(to_level)) = (level(&from), level(&to)) {
                assert!(
                    to_level <= from_level,
                    "{name}: {} imports {}, which comes later",
                    from.join("::"),
                    to.join("::")
                );
            }
        }
    }
}

#[test]
fn no_files_import_each_other_in_a_circle() {
    for (name, module) in NO_CIRCLES {
        let mut imports = Sources::read(&root().join(name).join("src")).imports();
        let inside = |path: &Module| module.is_empty() || path.first().is_some_and(|top| top == module);
        imports.retain(|(from, to)| inside(from) && inside(to));
        assert!(!imports.is_empty(), "{name}: no imports within the module '{module}'");
        if let Some(circle) = circle(&imports) {
            panic!("{name}: {} import each other in a circle", circle.join(" -> "));
        }
    }
}

#[test]
fn parts_never_name_the_whole() {
    for (folder, wholes, allowed) in WHOLES {
        let mut parts = 0;
        for file in rust_files(&root().join(folder)) {
            if allowed
                .iter()
                .any(|allowed| file.starts_with(root().join(folder).join(allowed)))
            {
                continue;
            }
            parts += 1;
            let source = fs::read_to_string(&file).unwrap();
            let named = tokens(&source).into_iter().find(|token| wholes.contains(token));
            assert_eq!(named, None, "{}", file.display());
        }
        assert!(parts > 0, "no parts in {folder}");
    }
}

#[test]
fn crates_never_use_what_they_must_not() {
    for (name, forbidden) in NEVER {
        let sources = Sources::read(&root().join(name).join("src"));
        let mut seen = 0;
        for (module, code) in &sources.modules {
            for path in &code.paths {
                let path = path.join("::");
                seen += usize::from(path.starts_with("coordinatorless::"));
                for forbidden in *forbidden {
                    let covers = |outer: &str, inner: &str| format!("{inner}::").starts_with(&format!("{outer}::"));
                    // An import of everything (`*`) would hide which modules the crate uses.
                    let hidden = path.strip_suffix("::*").is_some_and(|outer| covers(outer, forbidden));
                    assert!(
                        !covers(forbidden, &path) && !hidden,
                        "{name}: {} uses {path}",
                        module.join("::")
                    );
                }
            }
        }
        assert!(seen > 0, "{name} imports nothing: were its sources found?");
    }
}

fn package(manifest: &str) -> &str {
    manifest.split("name = \"").nth(1).unwrap().split('"').next().unwrap()
}

/// Returns the crates among `names` that a manifest depends on, including renamed ones.
fn dependencies<'a>(manifest: &str, names: &[&'a str]) -> Vec<&'a str> {
    let mut found = Vec::new();
    let mut in_dependencies = false;
    for line in manifest.lines().map(|line| line.split('#').next().unwrap().trim()) {
        if let Some(table) = line.strip_prefix('[') {
            in_dependencies = table.contains("dependencies");
            // A table for a single dependency, such as `[dependencies.trainer]`.
            let last = table.trim_end_matches(']').rsplit('.').next().unwrap();
            found.extend(names.iter().filter(|name| in_dependencies && **name == last));
        } else if in_dependencies {
            let key = line.split(['.', '=', ' ']).next().unwrap().trim_matches('"');
            let named = |name: &str| key == name || line.contains(&format!("package = \"{name}\""));
            found.extend(names.iter().filter(|name| named(name)));
        }
    }
    found
}

/// A module by its path within the crate; the crate's root is empty.
type Module = Vec<String>;

/// The modules of one crate that have a file of their own, without test modules.
struct Sources {
    modules: BTreeMap<Module, Code>,
}

/// The imports and test modules of one file.
#[derive(Default)]
struct Code {
    /// All paths with at least two segments, and all single names that are imported from `crate`, `self` or `super`.
    /// Paths within the crate begin with `crate`.
    paths: BTreeSet<Vec<String>>,
    /// Submodules that exist in tests alone.
    tests: BTreeSet<Module>,
}

impl Sources {
    fn read(folder: &Path) -> Self {
        let mut modules = BTreeMap::new();
        let mut tests = BTreeSet::new();
        for file in rust_files(folder) {
            let inside = file.strip_prefix(folder).unwrap().with_extension("");
            let mut module: Module = inside.iter().map(|part| part.to_str().unwrap().to_owned()).collect();
            if matches!(module.last().unwrap().as_str(), "lib" | "main" | "mod") {
                module.pop();
            }
            let code = Code::read(&fs::read_to_string(&file).unwrap(), &module);
            tests.extend(code.tests.iter().cloned());
            modules.insert(module, code);
        }
        modules.retain(|module, _| !tests.iter().any(|test| module.starts_with(test)));
        assert!(!modules.is_empty(), "no sources in {}", folder.display());
        Self { modules }
    }

    /// Returns all pairs of modules of which the first imports the second.
    fn imports(&self) -> BTreeSet<(Module, Module)> {
        let mut imports = BTreeSet::new();
        for (from, code) in &self.modules {
            for path in code.paths.iter().filter(|path| path[0] == "crate") {
                // The longest part of the path that is a module; the rest names an item in it.
                let to = (1..=path.len())
                    .rev()
                    .find(|end| self.modules.contains_key(&path[1..*end]));
                let to = path[1..to.unwrap()].to_vec();
                if to != *from {
                    imports.insert((from.clone(), to));
                }
            }
        }
        imports
    }
}

fn rust_files(folder: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(rust_files(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            files.push(path);
        }
    }
    files
}

/// Returns modules that import each other in a circle, if there are any.
fn circle(imports: &BTreeSet<(Module, Module)>) -> Option<Vec<String>> {
    let name = |module: &Module| {
        if module.is_empty() {
            "the crate's root".to_owned()
        } else {
            module.join("::")
        }
    };
    for (start, _) in imports {
        // The shortest way back to `start`, by breadth-first search.
        let mut came_from: BTreeMap<&Module, &Module> = BTreeMap::new();
        let mut reached = vec![start];
        while let Some(module) = (!reached.is_empty()).then(|| reached.remove(0)) {
            for (_, next) in imports.iter().filter(|(from, _)| from == module) {
                if next == start {
                    let mut way = vec![name(start)];
                    let mut at = module;
                    while at != start {
                        way.push(name(at));
                        at = came_from[at];
                    }
                    way.push(name(start));
                    way.reverse();
                    return Some(way);
                }
                if !came_from.contains_key(next) {
                    came_from.insert(next, module);
                    reached.push(next);
                }
            }
        }
    }
    None
}

impl Code {
    fn read(source: &str, module: &Module) -> Self {
        let tokens = tokens(source);
        let mut code = Self::default();
        code.scan(&tokens, module);
        code
    }

    /// Reads the items of a module, from its file or from an inline `mod name { ... }`.
    fn scan(&mut self, tokens: &[&str], module: &Module) {
        let children: Vec<&str> = tokens
            .windows(3)
            .filter(|three| three[0] == "mod" && matches!(three[2], ";" | "{"))
            .map(|three| three[1])
            .collect();
        let mut at = 0;
        while at < tokens.len() {
            let rest = &tokens[at..];
            at += if rest.starts_with(&["#", "[", "cfg", "(", "test", ")", "]"]) {
                let item = &rest[7..];
                if let Some(name) = item
                    .iter()
                    .position(|token| *token == "mod")
                    .filter(|_| is_module(item))
                {
                    self.tests.insert(join(module, item[name + 1]));
                }
                7 + item_len(item)
            } else if rest[0] == "mod" && rest.get(2) == Some(&"{") {
                let end = 2 + item_len(&rest[2..]);
                self.scan(&rest[3..end - 1], &join(module, rest[1]));
                end
            } else if rest.starts_with(&["pub", "(", "in"]) {
                rest.iter().position(|token| *token == ")").unwrap()
            } else if rest[0] == "use" && rest.get(1) != Some(&"<") {
                let end = rest.iter().position(|token| *token == ";").unwrap();
                let exports = at > 0 && matches!(tokens[at - 1], "pub" | ")");
                for path in use_paths(&rest[1..end]) {
                    let is_child = matches!(path[0], "self") || children.contains(&path[0]);
                    if !(exports && is_child) {
                        self.add(&path, module, &children);
                    }
                }
                end
            } else if rest.get(1) == Some(&"::") && (at == 0 || tokens[at - 1] != "::") {
                let names = rest.iter().step_by(2).zip(rest[1..].iter().step_by(2));
                let mut path: Vec<&str> = names
                    .take_while(|(_, sign)| **sign == "::")
                    .map(|(name, _)| *name)
                    .collect();
                path.extend(rest.get(2 * path.len()).filter(|last| is_name(last)));
                let length = 2 * path.len() - 1;
                self.add(&path, module, &children);
                length
            } else {
                1
            };
        }
    }

    fn add(&mut self, path: &[&str], module: &Module, children: &[&str]) {
        let mut names = path;
        let mut full: Module = vec!["crate".to_owned()];
        if names[0] == "crate" {
            names = &names[1..];
        } else if matches!(names[0], "self" | "super") || children.contains(&names[0]) {
            let mut parent = module.clone();
            while let Some((first, rest)) = names
                .split_first()
                .filter(|(first, _)| matches!(**first, "self" | "super"))
            {
                if *first == "super" {
                    parent.pop();
                }
                names = rest;
            }
            full.extend(parent);
        } else {
            full.clear();
        }
        full.extend(names.iter().map(|name| (*name).to_owned()));
        self.paths.insert(full);
    }
}

fn join(module: &Module, name: &str) -> Module {
    [&module[..], &[name.to_owned()]].concat()
}

fn is_name(token: &str) -> bool {
    token.starts_with(|c: char| c.is_alphabetic() || c == '_')
}

/// Returns whether an item is a module. Attributes and visibility may precede the keyword `mod`.
fn is_module(item: &[&str]) -> bool {
    item.iter()
        .take_while(|token| !matches!(**token, ";" | "{" | "fn" | "use"))
        .any(|token| *token == "mod")
}

/// Returns the number of tokens up to the end of an item: its `;`, or its closing brace.
fn item_len(item: &[&str]) -> usize {
    let mut depth = 0;
    for (at, token) in item.iter().enumerate() {
        match *token {
            "{" => depth += 1,
            "}" if depth == 1 => return at + 1,
            "}" => depth -= 1,
            ";" if depth == 0 => return at + 1,
            _ => {}
        }
    }
    item.len()
}

/// Returns all paths of a `use` declaration, with its groups expanded.
fn use_paths<'a>(tokens: &[&'a str]) -> Vec<Vec<&'a str>> {
    let Some(open) = tokens.iter().position(|token| *token == "{") else {
        let path = tokens.iter().take_while(|token| **token != "as");
        return vec![path.filter(|token| **token != "::").copied().collect()];
    };
    let prefix: Vec<&str> = tokens[..open].iter().filter(|token| **token != "::").copied().collect();
    let mut paths = Vec::new();
    let (mut depth, mut from) = (0, open + 1);
    for (at, token) in tokens.iter().enumerate().skip(open) {
        let ends = depth == 1 && matches!(*token, "," | "}");
        if ends && from < at {
            paths.extend(
                use_paths(&tokens[from..at])
                    .into_iter()
                    .map(|path| [&prefix[..], &path].concat()),
            );
        }
        if ends {
            from = at + 1;
        }
        match *token {
            "{" => depth += 1,
            "}" => depth -= 1,
            _ => {}
        }
    }
    paths
}

/// Splits Rust code into names and signs, without comments, strings and characters.
fn tokens(source: &str) -> Vec<&str> {
    let mut tokens = Vec::new();
    let mut rest = source;
    while let Some(first) = rest.chars().next() {
        let raw = rest.trim_start_matches(['b', 'r']).trim_start_matches('#');
        let hashes = rest.len() - raw.len();
        let length = if rest.starts_with("//") {
            rest.find('\n').unwrap_or(rest.len())
        } else if rest.starts_with("/*") {
            rest.find("*/").map_or(rest.len(), |end| end + 2)
        } else if raw.starts_with('"') && rest[..hashes].contains('r') {
            let end = format!("\"{}", "#".repeat(rest[..hashes].matches('#').count()));
            hashes + 1 + raw[1..].find(&end).map_or(raw.len() - 1, |at| at + end.len())
        } else if first == '"' {
            let mut escaped = false;
            let end = rest[1..].find(|c: char| {
                let ends = c == '"' && !escaped;
                escaped = c == '\\' && !escaped;
                ends
            });
            end.map_or(rest.len(), |end| end + 2)
        } else if first == '\'' {
            // A character such as 'x' or '\n'; otherwise a lifetime.
            let inner = rest[1..].chars().next().map_or(0, char::len_utf8);
            if rest[1..].starts_with('\\') {
                3 + rest[3..].find('\'').unwrap_or(0)
            } else if rest[1 + inner..].starts_with('\'') {
                2 + inner
            } else {
                1
            }
        } else if is_name(rest) {
            let end = rest
                .find(|c: char| !c.is_alphanumeric() && c != '_')
                .unwrap_or(rest.len());
            tokens.push(&rest[..end]);
            end
        } else if rest.starts_with("::") {
            tokens.push(&rest[..2]);
            2
        } else {
            if !first.is_whitespace() {
                tokens.push(&rest[..first.len_utf8()]);
            }
            first.len_utf8()
        };
        rest = &rest[length..];
    }
    tokens
}

#[test]
fn a_forbidden_dependency_is_found_however_it_is_written() {
    for manifest in [
        "[dependencies]\ntrainer.workspace = true",
        "[dependencies]\ntrainer = { path = \"../trainer\" }",
        "[dev-dependencies.trainer]\nworkspace = true",
        "[target.'cfg(unix)'.build-dependencies]\n\"trainer\" = \"1\"",
        "[dependencies]\nother = { package = \"trainer\", path = \"../trainer\" }",
    ] {
        assert_eq!(
            dependencies(manifest, &["trainer", "launch"]),
            ["trainer"],
            "{manifest}"
        );
    }
    let none = "[package]\nname = \"trainer\"\n[dependencies]\n# trainer\nserde = \"1\"";
    assert!(dependencies(none, &["trainer"]).is_empty());
}

/// Returns the paths in the source of module `a::b`.
fn paths(source: &str) -> Vec<String> {
    let code = Code::read(source, &vec!["a".to_owned(), "b".to_owned()]);
    code.paths.iter().map(|path| path.join("::")).collect()
}

#[test]
fn an_import_is_found_however_it_is_written() {
    for (source, expected) in [
        ("use crate::net::blobs;", "crate::net::blobs"),
        ("use super::{c::{D as E}};", "crate::a::c::D"),
        ("use super::super::net;", "crate::net"),
        ("fn f() { crate::net::go(\"use x::y;\") }", "crate::net::go"),
        ("mod c; fn f(c: &'static str) { c::go('\\'') }", "crate::a::b::c::go"),
        ("mod inner { use super::super::other; }", "crate::a::other"),
        ("use coordinatorless::*;", "coordinatorless::*"),
        ("pub(crate) use crate::net::X;", "crate::net::X"),
        ("const S: &str = r#\"a::b\"#; use self::c::D;", "crate::a::b::c::D"),
    ] {
        assert_eq!(paths(source), [expected], "{source}");
    }
    assert_eq!(paths("use x::{a, b::{self, C}};"), ["x::a", "x::b::C", "x::b::self"]);
    for source in [
        "mod c; pub use c::D;",
        "// crate::net\n/* crate::net */",
        "#[cfg(test)] mod tests { use crate::net; }",
        "#[cfg(test)] #[allow(x)] mod tests; #[cfg(test)] use crate::net;",
    ] {
        assert!(paths(source).is_empty(), "{source}");
    }
}

#[test]
fn a_circle_is_named() {
    let module = |name: &str| vec![name.to_owned()];
    let imports = |pairs: &[(&str, &str)]| pairs.iter().map(|(from, to)| (module(from), module(to))).collect();
    assert_eq!(circle(&imports(&[("a", "b"), ("b", "c"), ("a", "c")])), None);
    let found = circle(&imports(&[("a", "b"), ("b", "c"), ("c", "b")])).unwrap();
    assert_eq!(found, ["b", "c", "b"]);
}
