//! The coordinator's handle to one machine.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};
use std::{fmt, io};

use anyhow::{Context, Result, anyhow, ensure};
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::agent::{Agent, Facts, Request};
use super::link::{Link, last_lines};
use super::shell::quote;

/// ssh must never ask a question or wait forever. Earlier options override these.
const SSH_OPTIONS: [&str; 4] =
    ["-T", "-oBatchMode=yes", "-oConnectTimeout=10", "-oServerAliveInterval=10"];

#[derive(clap::Args, Clone, Debug, Default)]
pub struct SshArgs {
    /// The command that logs in to a host, such as 'ssh -i KEY' [default: ssh]
    #[arg(long, value_name = "CMD")]
    pub ssh: Option<String>,
    /// A loadgen that is installed on the hosts [default: copy this one]
    #[arg(long, value_name = "FILE")]
    pub remote_loadgen: Option<String>,
    /// Where loadgen makes its temporary directory on each host, for programs and the servers' data
    /// [default: the home directory, or the current one on this machine]
    #[arg(long, value_name = "DIR")]
    pub data: Option<String>,
}

/// What serves the requests for a host.
enum Channel {
    ThisProcess,
    Agent(Mutex<Link>),
    /// Returns the response to a `Request::Sample`, by way of another process.
    Relay(Box<dyn Fn() -> Result<Value> + Send + Sync>),
}

pub struct Host {
    pub name: String,
    pub facts: Facts,
    /// The command that runs a script on the host.
    shell: Vec<String>,
    is_remote: bool,
    channel: Channel,
    /// The remote path of each file that was copied.
    copies: Mutex<BTreeMap<PathBuf, String>>,
}

impl fmt::Debug for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

impl Host {
    fn without_agent() -> Host {
        let name = "localhost".into();
        let shell = vec!["sh".into(), "-c".into()];
        let mut host = Host {
            name,
            shell,
            facts: Facts::default(),
            is_remote: false,
            channel: Channel::ThisProcess,
            copies: Mutex::default(),
        };
        host.facts = host.call(Request::Facts).unwrap_or_default();
        host
    }

    /// This machine, for watching servers that already run. It cannot start any.
    pub fn local() -> Arc<Host> {
        Arc::new(Host::without_agent())
    }

    /// The host of one server, whose resource usage `sample` obtains from another process.
    pub fn relayed(
        boot_id: String,
        sample: impl Fn() -> Result<Value> + Send + Sync + 'static,
    ) -> Arc<Host> {
        let facts = Facts { boot_id, ..Facts::default() };
        Arc::new(Host { facts, channel: Channel::Relay(Box::new(sample)), ..Host::without_agent() })
    }

    /// Starts an agent at an ssh destination, or else on this machine.
    pub fn connect(destination: Option<&str>, args: &SshArgs) -> Result<Arc<Host>> {
        let mut host = Host::without_agent();
        let mut installed_program = Some(host.facts.program.clone());
        if let Some(name) = destination {
            let ssh = shlex::split(args.ssh.as_deref().unwrap_or("ssh"))
                .context("--ssh has an unclosed quote")?;
            host.shell = ssh;
            host.shell.extend(SSH_OPTIONS.into_iter().chain(["--", name]).map(String::from));
            host.name = name.into();
            host.is_remote = true;
            installed_program = args.remote_loadgen.clone();
        }

        let link = host.start_agent(installed_program, args.data.as_deref().unwrap_or("."));
        let link = link.with_context(|| format!("cannot start loadgen on {}", host.name))?;
        host.channel = Channel::Agent(Mutex::new(link));
        host.facts = host.call(Request::Facts)?;
        Ok(Arc::new(host))
    }

    fn start_agent(&self, installed_program: Option<String>, parent_dir: &str) -> Result<Link> {
        let setup = format!(
            "set -e; mkdir -p {0}; cd {0}; dir=$(mktemp -d \"$PWD/loadgen.XXXXXX\"); trap 'rm -rf \
             \"$dir\"' EXIT; trap exit HUP TERM PIPE; cd \"$dir\"",
            quote(parent_dir)
        );

        if let Some(program) = installed_program {
            let script = format!(
                "{setup}; {0} help agent >/dev/null 2>&1 || {0} --version; {0} agent",
                quote(&program)
            );
            return Link::spawn(self.command(&script), io::empty());
        }

        let program = File::open("/proc/self/exe")?;
        let script = format!(
            "{setup}; head -c {} >loadgen; chmod +x loadgen; ./loadgen agent",
            program.metadata()?.len()
        );
        Link::spawn(self.command(&script), program)
    }

    fn command(&self, script: &str) -> Command {
        let mut command = Command::new(&self.shell[0]);
        // The user's login shell need not be a POSIX shell.
        let script =
            if self.is_remote { format!("exec sh -c {}", quote(script)) } else { script.into() };
        command.args(&self.shell[1..]).arg(script);
        command
    }

    pub fn call<T: DeserializeOwned>(&self, request: Request) -> Result<T> {
        let response = match &self.channel {
            Channel::Relay(sample) if matches!(request, Request::Sample(..)) => sample(),
            Channel::Relay(_) => Err(anyhow!("a load host cannot control the servers")),
            Channel::ThisProcess => Agent::default().handle(request, || false),
            Channel::Agent(agent) => {
                let mut agent = agent.lock().expect("not poisoned");
                agent.send(&request);
                let response = agent.receive::<Result<Value, String>>();
                response.and_then(|response| response.map_err(|error| anyhow!(error)))
            }
        };
        Ok(serde_json::from_value(response.with_context(|| format!("on {}", self.name))?)?)
    }

    /// Starts another loadgen process on the host, such as a `worker`.
    pub fn start_subcommand(&self, name: &str) -> Result<Link> {
        let Facts { dir, program, .. } = &self.facts;
        let script = format!("cd {} && exec {} {name}", quote(dir), quote(program));
        Link::spawn(self.command(&script), io::empty())
            .with_context(|| format!("cannot start a {name} on {}", self.name))
    }

    /// Makes a local file or directory available on the host, and returns its path there.
    pub fn upload(&self, path: &Path) -> Result<String> {
        let path =
            path.canonicalize().with_context(|| format!("cannot read {}", path.display()))?;
        if !self.is_remote {
            return Ok(path.display().to_string());
        }

        let mut copies = self.copies.lock().expect("not poisoned");
        if let Some(remote_path) = copies.get(&path) {
            return Ok(remote_path.clone());
        }

        let remote_dir = format!("{}/files-{}", self.facts.dir, copies.len());
        let remote_path = self.copy_into(&path, &remote_dir)?;
        copies.insert(path, remote_path.clone());
        Ok(remote_path)
    }

    fn copy_into(&self, path: &Path, remote_dir: &str) -> Result<String> {
        let (parent, name) =
            path.parent().zip(path.file_name()).context("cannot copy the root directory")?;
        let mut pack = Command::new("tar");
        pack.arg("-chC").arg(parent).arg("--").arg(name).stdout(Stdio::piped());
        let mut tar = pack.spawn().context("cannot run tar")?;

        let script = format!("mkdir -p {0} && tar -xmoC {0}", quote(remote_dir));
        let output = self.command(&script).stdin(tar.stdout.take().expect("piped")).output()?;

        let errors = last_lines(&String::from_utf8_lossy(&output.stderr));
        ensure!(
            tar.wait()?.success() && output.status.success(),
            "cannot copy {} to {}: {errors}",
            path.display(),
            self.name
        );
        Ok(format!("{remote_dir}/{}", name.display()))
    }
}
