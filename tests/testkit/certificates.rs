//! Certificates made with `openssl`, as operators make them.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// A certificate authority.
pub struct Authority {
    dir: PathBuf,
    pub ca: PathBuf,
}

/// The configuration of `openssl ca`.
const CA_CONFIG: &str = "[ca]\ndefault_ca = ours\n[ours]\ndatabase = index\ncrlnumber = number\ndefault_md = sha256\n\
    default_crl_days = 30\ncrl_extensions = more\n[more]\nauthorityKeyIdentifier = keyid\n";

/// A certificate and its key.
#[derive(Clone)]
pub struct Credentials {
    pub cert: PathBuf,
    pub key: PathBuf,
}

impl Authority {
    pub fn new(dir: &Path, name: &str) -> Authority {
        let dir = dir.join(name);
        std::fs::create_dir_all(&dir).unwrap();
        let (ca, key) = (dir.join("ca.pem"), dir.join("ca.key"));
        let args = ["req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-days", "30"];
        let subject = format!("/CN={name}");
        run(Command::new("openssl").args(args).args(["-subj", &subject]).arg("-keyout").arg(key).arg("-out").arg(&ca));
        Authority { dir, ca }
    }

    /// Issues a certificate. `names` are the subject alternative names in openssl's format, such as
    /// `IP:127.0.0.1,DNS:node-1.quorate`. If `days` is -1, the certificate expired yesterday.
    pub fn issue(&self, file: &str, subject: &str, names: &str, days: i32) -> Credentials {
        let path_with = |extension: &str| self.dir.join(format!("{file}.{extension}"));
        let credentials = Credentials { cert: path_with("pem"), key: path_with("key") };
        let args = ["req", "-new", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-subj", subject];
        run(Command::new("openssl").args(args).arg("-keyout").arg(&credentials.key).arg("-out").arg(path_with("csr")));
        let extensions = format!("subjectAltName={names}\nextendedKeyUsage=serverAuth,clientAuth\n");
        std::fs::write(path_with("ext"), extensions).unwrap();
        let mut sign = Command::new("openssl");
        sign.args(["x509", "-req", "-CAcreateserial", "-days", &days.to_string()]);
        sign.arg("-in").arg(path_with("csr")).arg("-CA").arg(&self.ca).arg("-CAkey").arg(self.dir.join("ca.key"));
        run(sign.arg("-extfile").arg(path_with("ext")).arg("-out").arg(&credentials.cert));
        credentials
    }

    /// Writes the revocation list, after adding a certificate to it if one is given.
    pub fn revoke(&self, revoked: Option<&Credentials>) -> PathBuf {
        if !self.dir.join("index").exists() {
            for (file, text) in [("lists", CA_CONFIG), ("index", ""), ("number", "01\n")] {
                std::fs::write(self.dir.join(file), text).unwrap();
            }
        }
        let ca = |args: &[&str], file: &Path| {
            let mut command = Command::new("openssl");
            command.current_dir(&self.dir).args(["ca", "-config", "lists", "-cert", "ca.pem", "-keyfile", "ca.key"]);
            run(command.args(args).arg(file));
        };
        revoked.into_iter().for_each(|credentials| ca(&["-revoke"], &credentials.cert));
        let crl = self.dir.join("crl.pem");
        ca(&["-gencrl", "-out"], &crl);
        crl
    }
}

fn run(command: &mut Command) {
    let output = command.stdin(Stdio::null()).output().expect("openssl is installed");
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
}
