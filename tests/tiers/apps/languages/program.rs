//! Builds a program in each language, from the function on the clients' page and a file in
//! `drivers`.
//!
//! A program's arguments are `VARIANT URL KEY [ATTEMPTS]`, and it prints one result:
//!
//! - The variant `printed` calls the page's function. The result is `outcome unknown`,
//!   `invalid argument`, or the response as `STATUS [IDEMPOTENCY-STATUS] BODY`.
//! - Any other variant names settings for the language's ordinary client, which sends a GET and
//!   then a payment. The result is `network error`, or the payment's status.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    sync::OnceLock,
};

use crate::{
    support::{page::Page, repo::repo_root},
    tools::{command, installed, stdout},
};

#[derive(Clone, Copy, Debug)]
pub(super) enum Language {
    Go,
    Java,
    DotNet,
    Ruby,
    Php,
}

impl Language {
    pub(super) const ALL: [Self; 5] = [Self::Go, Self::Java, Self::DotNet, Self::Ruby, Self::Php];

    /// Calls the function as the page prints it.
    pub(super) fn post_once(self, url: &str, key: &str, attempts: u32) -> String {
        self.run(&["printed", url, key, &attempts.to_string()])
    }

    /// Pays with the ordinary client, after a GET that leaves a connection to reuse. An empty `key`
    /// omits the header.
    pub(super) fn post_plainly(self, variant: &str, url: &str, key: &str) -> String {
        self.run(&[variant, url, key])
    }

    fn run(self, arguments: &[&str]) -> String {
        static BUILT: [OnceLock<PathBuf>; 5] = [const { OnceLock::new() }; 5];
        let dir = BUILT[self as usize].get_or_init(|| self.build());

        let mut program = match self {
            Self::Go => command(dir.join("driver")),
            Self::Java => java("java", dir, "Main"),
            Self::DotNet => dotnet(dir, &["out/Driver.dll"]),
            Self::Ruby => ruby(dir),
            Self::Php => php(dir),
        };
        stdout(program.args(arguments)).trim_end().to_owned()
    }

    /// Returns the directory of the built program.
    fn build(self) -> PathBuf {
        let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("languages/{self:?}"));
        let _ = fs::remove_dir_all(&dir);

        let write = |name: &str, text: &str| {
            let file = dir.join(name);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, text).unwrap();
        };
        let copy_driver = |name: &str| {
            let drivers = repo_root().join("tests/tiers/apps/languages/drivers");
            write(name, &fs::read_to_string(drivers.join(name)).unwrap());
        };
        let page = Page::read("docs/reference/clients.md");

        match self {
            Self::Go => {
                write("src/payments/post_once.go", &block(&page, "go"));
                write("guide.go", &client_of_the_guide());
                copy_driver("main.go");
                stdout(&mut go_build(&dir));
            }
            Self::Java => {
                write("Payments.java", &block(&page, "java"));
                copy_driver("Main.java");
                stdout(&mut java("javac", &dir, "Main.java"));
            }
            Self::DotNet => {
                write("Payments.cs", &block(&page, "csharp"));
                copy_driver("Program.cs");
                copy_driver("Driver.csproj");
                let build = ["build", "--disable-build-servers", "--output", "out"];
                stdout(&mut dotnet(&dir, &build));
            }
            Self::Ruby => {
                write("post_once.rb", &block(&page, "ruby"));
                copy_driver("main.rb");
            }
            Self::Php => {
                write("post_once.php", &block(&page, "php"));
                copy_driver("main.php");
            }
        }
        dir
    }
}

/// Returns the page's only code block in `language`.
fn block(page: &Page, language: &str) -> String {
    let blocks: Vec<_> = page
        .blocks()
        .filter(|block| block.language == language)
        .collect();
    assert_eq!(blocks.len(), 1, "blocks in {language}");
    blocks[0].text.to_owned()
}

/// Returns a Go file with the lines that the guide to shadow mode prints.
fn client_of_the_guide() -> String {
    let lines = block(&Page::guide("shadow-rollout"), "go");
    format!(
        "package main\nimport \"net/http\"\n\
         func clientOfTheGuide() *http.Client {{\n{lines}return client\n}}\n"
    )
}

/// Returns a command that runs one of the installed runtimes in `dir`.
fn runtime(path: &str, dir: &Path) -> Command {
    let mut runtime = command(installed(&format!("languages/{path}")));
    runtime.current_dir(dir);
    runtime
}

fn library(path: &str) -> String {
    let path = installed(&format!("languages/libraries/{path}"));
    path.display().to_string()
}

/// Debian's libraries are laid out for `GOPATH`, and not as modules.
fn go_build(dir: &Path) -> Command {
    let mut go = runtime("go/bin/go", dir);
    go.args(["build", "-o", "driver"])
        .env("GO111MODULE", "off")
        .env("GOPATH", format!("{}:{}", dir.display(), library("gocode")))
        .env("GOCACHE", dir.with_file_name("go-cache"))
        .env("CGO_ENABLED", "0")
        .env_remove("GOROOT");
    go
}

fn java(program: &str, dir: &Path, argument: &str) -> Command {
    let class_path = format!(".:{}", library("java/failsafe.jar"));
    let mut java = runtime(&format!("java/bin/{program}"), dir);
    java.args(["--class-path", &class_path, argument]);
    java
}

fn dotnet(dir: &Path, arguments: &[&str]) -> Command {
    let mut dotnet = runtime("dotnet/lib/dotnet/dotnet", dir);
    dotnet
        .args(arguments)
        .env("DOTNET_CLI_HOME", dir.with_file_name("dotnet-home"))
        .env("DOTNET_CLI_TELEMETRY_OPTOUT", "1")
        .env("DOTNET_CLI_WORKLOAD_UPDATE_NOTIFY_DISABLE", "true")
        .env("DOTNET_GENERATE_ASPNET_CERTIFICATE", "false")
        .env("DOTNET_SYSTEM_GLOBALIZATION_INVARIANT", "1");
    dotnet
}

fn ruby(dir: &Path) -> Command {
    // The colon at the end keeps the gems that come with Ruby.
    let gems = format!("{}:", library("rubygems-integration/all"));
    let mut ruby = runtime("ruby/bin/ruby", dir);
    ruby.env("GEM_PATH", gems).arg("main.rb");
    ruby
}

fn php(dir: &Path) -> Command {
    let include_path = format!("include_path={}", library("php"));
    let mut php = runtime("php/bin/php", dir);
    php.args(["-d", &include_path, "-d", "display_errors=stderr"])
        .arg("main.php");
    php
}
