//! Generates shell completions and manual pages from the definitions of the commands.

use std::io;
use std::path::PathBuf;

use clap::CommandFactory;
use clap_complete::Shell;

use super::Cli;

pub const COMPLETIONS: &str = "\
bash: quorate completions bash >/usr/share/bash-completion/completions/quorate
zsh:  quorate completions zsh >/usr/share/zsh/vendor-completions/_quorate
fish: quorate completions fish >/usr/share/fish/vendor_completions.d/quorate.fish";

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
    pub fn run(&self) -> Result<(), String> {
        clap_complete::generate(self.shell, &mut Cli::command(), "quorate", &mut io::stdout());
        Ok(())
    }
}

impl Man {
    pub fn run(&self) -> Result<(), String> {
        let made = std::fs::create_dir_all(&self.dir);
        let made = made.and_then(|()| clap_mangen::generate_to(Cli::command(), &self.dir));
        made.map_err(|why| format!("{}: {why}", self.dir.display()))
    }
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    /// The names of all commands, each with those of its parents.
    fn names(command: &clap::Command, above: &str, into: &mut Vec<String>) {
        for one in command.get_subcommands().filter(|one| one.get_name() != "help") {
            let name = format!("{above}-{}", one.get_name());
            names(one, &name, into);
            into.push(name);
        }
    }

    #[test]
    fn each_command_has_its_page() {
        let dir = tempfile::tempdir().unwrap();
        Man { dir: dir.path().join("man1") }.run().unwrap();
        let mut all = vec!["quorate".to_owned()];
        names(&Cli::command(), "quorate", &mut all);
        assert!(all.len() > 30 && all.contains(&"quorate-snapshot-save".into()), "{all:?}");
        for name in all {
            let page = std::fs::read_to_string(dir.path().join("man1").join(format!("{name}.1")));
            assert!(page.unwrap_or_else(|why| panic!("{name}: {why}")).contains(".SH SYNOPSIS"), "{name}");
        }
    }

    #[test]
    fn each_shell_completes_each_command_and_bash_loads_its_file() {
        let mut all = Vec::new();
        names(&Cli::command(), "quorate", &mut all);
        for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
            let mut file = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "quorate", &mut file);
            let text = String::from_utf8(file).unwrap();
            let missing = all.iter().find(|name| !text.contains(name.rsplit('-').next().unwrap()));
            assert_eq!(missing, None, "{shell}");
            if shell == Shell::Bash {
                let dir = tempfile::tempdir().unwrap();
                let file = dir.path().join("quorate");
                std::fs::write(&file, &text).unwrap();
                // The shell runs this when a user types `quorate snapshot s` and presses Tab.
                let typed = "COMP_WORDS=(quorate snapshot s); COMP_CWORD=2; _quorate quorate s snapshot";
                let script = format!("set -e; . {}; {typed}; echo ${{COMPREPLY[@]}}", file.display());
                let bash = Command::new("bash").args(["-c", &script]).stdin(Stdio::null()).output().unwrap();
                assert!(bash.status.success() && bash.stderr.is_empty(), "{bash:?}");
                assert_eq!(String::from_utf8_lossy(&bash.stdout).trim(), "save");
            }
        }
    }
}
