//! A real S3 server: SeaweedFS, which `scripts/peers` installs from conda-forge.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::certificates::Authority;
use crate::{Process, TempDir, free_port, run, temp_dir, wait_until};

const CREDENTIALS: [(&str, &str); 2] =
    [("AWS_ACCESS_KEY_ID", "test"), ("AWS_SECRET_ACCESS_KEY", "secret-of-the-test")];

const PORT_FLAGS: [&str; 7] = [
    "master.port",
    "master.port.grpc",
    "volume.port",
    "volume.port.grpc",
    "filer.port",
    "filer.port.grpc",
    "s3.port.grpc",
];

/// A server with TLS and the empty bucket `backups`.
pub struct S3Server {
    process: Option<Process>,
    program: PathBuf,
    flags: Vec<String>,
    address: SocketAddr,
    authority: Authority,
    dir: TempDir,
}

fn install() -> PathBuf {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../scripts/peers");
    let output =
        Command::new(script).args(["tools", "seaweedfs"]).stderr(Stdio::inherit()).output();
    let output = output.unwrap();
    assert!(output.status.success(), "scripts/peers cannot install SeaweedFS");
    Path::new(String::from_utf8(output.stdout).unwrap().trim()).join("weed")
}

impl S3Server {
    /// `flags` are passed to `weed server`.
    pub fn start(flags: &[&str]) -> S3Server {
        let dir = temp_dir();
        let address = free_port();
        let authority = Authority::new(&dir, "s3");
        let certificate = authority.issue("s3", "/CN=s3", &["127.0.0.1"], 5);

        let mut all_flags =
            Vec::from(PORT_FLAGS.map(|flag| format!("-{flag}={}", free_port().port())));
        all_flags.extend([
            format!("-s3.port={}", address.port()),
            format!("-s3.cert.file={}", certificate.cert.display()),
            format!("-s3.key.file={}", certificate.key.display()),
        ]);
        all_flags.extend(flags.iter().map(|flag| flag.to_string()));

        let program = install();
        let mut server =
            S3Server { process: None, program, flags: all_flags, address, authority, dir };
        server.restart();
        wait_until("the bucket exists", || server.curl(&["--request", "PUT"], "backups"));
        server
    }

    /// Kills the server if it runs, and starts it. Does not wait until it is ready.
    pub fn restart(&mut self) {
        self.kill();

        let mut command = Command::new(&self.program);
        command.current_dir(self.dir.path()).envs(CREDENTIALS);
        command.env("WEED_MASTER_VOLUME_GROWTH_COPY_1", "1"); // The default is seven at a time.
        command.args([
            "-logtostderr",
            "server",
            "-s3",
            "-dir=.",
            "-ip=127.0.0.1",
            "-s3.port.iceberg=0",
        ]);
        command.args(["-master.electionTimeout=1s", "-volume.minFreeSpace=0"]).args(&self.flags);
        self.process = Some(Process::spawn_logged(&mut command, &self.dir.join("weed.log")));
    }

    pub fn kill(&mut self) {
        self.process = None;
    }

    /// The variables with which `quorate` reaches this server.
    pub fn environment(&self) -> Vec<(&'static str, String)> {
        let mut variables = Vec::from(CREDENTIALS.map(|(name, value)| (name, value.to_owned())));
        variables.push(("AWS_ENDPOINT_URL", format!("https://{}", self.address)));
        variables.push(("AWS_CA_BUNDLE", self.authority.ca.display().to_string()));
        variables.push(("NO_PROXY", "127.0.0.1".into()));
        variables
    }

    /// Sends a signed request, and returns whether it has succeeded.
    pub fn curl(&self, flags: &[&str], path: &str) -> bool {
        let user = CREDENTIALS.map(|(_, value)| value).join(":");
        let mut command = Command::new("curl");
        command.args([
            "--fail",
            "--noproxy",
            "*",
            "--aws-sigv4",
            "aws:amz:us-east-1:s3",
            "--user",
            &user,
        ]);
        command.args(["--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD", "--insecure"]);
        command.args(flags).arg(format!("https://{}/{path}", self.address));
        run(&mut command).status.success()
    }
}
