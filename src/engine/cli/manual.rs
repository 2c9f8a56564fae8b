//! Generates shell completions and manual pages from the definitions of the commands.

use std::io;
use std::path::PathBuf;

use anyhow::{Context, Result};
use clap_complete::Shell;

/// Returns the commands that install the completions of the program `name`.
pub fn install_help(name: &str) -> String {
    format!(
        "bash: {name} completions bash >/usr/share/bash-completion/completions/{name}\n\
         zsh:  {name} completions zsh >/usr/share/zsh/vendor-completions/_{name}\n\
         fish: {name} completions fish >/usr/share/fish/vendor_completions.d/{name}.fish"
    )
}

#[derive(clap::Args)]
pub struct Completions {
    shell: Shell,
}

#[derive(clap::Args)]
pub struct Man {
    /// Folder for the pages, such as /usr/share/man/man1.
    dir: PathBuf,
}

impl Completions {
    pub fn run(&self, mut command: clap::Command) -> Result<()> {
        let name = command.get_name().to_owned();
        clap_complete::generate(self.shell, &mut command, name, &mut io::stdout());
        Ok(())
    }
}

impl Man {
    pub fn run(&self, command: clap::Command) -> Result<()> {
        let result = std::fs::create_dir_all(&self.dir);
        let result = result.and_then(|()| clap_mangen::generate_to(command, &self.dir));
        result.with_context(|| self.dir.display().to_string())
    }
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    fn definition() -> clap::Command {
        crate::App::new("quorate").command()
    }

    /// Collects the names of all subcommands, each prefixed with the names of its parents.
    fn collect_names(command: &clap::Command, parent: &str, names: &mut Vec<String>) {
        for subcommand in
            command.get_subcommands().filter(|subcommand| subcommand.get_name() != "help")
        {
            let name = format!("{parent}-{}", subcommand.get_name());
            collect_names(subcommand, &name, names);
            names.push(name);
        }
    }

    #[test]
    fn each_command_has_its_page() {
        let dir = tempfile::tempdir().unwrap();
        Man { dir: dir.path().join("man1") }.run(definition()).unwrap();
        let mut names = vec!["quorate".to_owned()];
        collect_names(&definition(), "quorate", &mut names);
        assert!(names.len() > 20 && names.contains(&"quorate-snapshot-save".into()), "{names:?}");
        for name in names {
            let page = std::fs::read_to_string(dir.path().join("man1").join(format!("{name}.1")));
            assert!(
                page.unwrap_or_else(|error| panic!("{name}: {error}")).contains(".SH SYNOPSIS"),
                "{name}"
            );
        }
    }

    #[test]
    fn each_shell_completes_each_command_and_bash_loads_its_file() {
        let mut names = Vec::new();
        collect_names(&definition(), "quorate", &mut names);
        for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
            let mut file = Vec::new();
            clap_complete::generate(shell, &mut definition(), "quorate", &mut file);
            let text = String::from_utf8(file).unwrap();
            let missing_name =
                names.iter().find(|name| !text.contains(name.rsplit('-').next().unwrap()));
            assert_eq!(missing_name, None, "{shell}");
            if shell == Shell::Bash {
                let dir = tempfile::tempdir().unwrap();
                let file = dir.path().join("quorate");
                std::fs::write(&file, &text).unwrap();
                // The shell runs this when a user types `quorate snapshot s` and presses Tab.
                let completion_call =
                    "COMP_WORDS=(quorate snapshot s); COMP_CWORD=2; _quorate quorate s snapshot";
                let script = format!(
                    "set -e; . {}; {completion_call}; echo ${{COMPREPLY[@]}}",
                    file.display()
                );
                let bash = Command::new("bash")
                    .args(["-c", &script])
                    .stdin(Stdio::null())
                    .output()
                    .unwrap();
                assert!(bash.status.success() && bash.stderr.is_empty(), "{bash:?}");
                assert_eq!(String::from_utf8_lossy(&bash.stdout).trim(), "save");
            }
        }
    }
}
