//! Conclave accepts and rejects the same certificates and keys as etcd. OpenSSL generates them and acts as the client.

use std::{fs, net::SocketAddr, process::Command};

use anyhow::{Result, ensure};
use conclave_tests::{
    drop_in::{Program, Started},
    process::{Kind, basic_flags, free_ports},
};

const CA: &str = "basicConstraints=critical,CA:TRUE";
const LEAF: &str = "subjectAltName=DNS:localhost";
const P256: &str = "ec -pkeyopt ec_paramgen_curve:P-256";
const P384: &str = "ec -pkeyopt ec_paramgen_curve:P-384";
const P521: &str = "ec -pkeyopt ec_paramgen_curve:P-521";

struct Pki(tempfile::TempDir);

impl Pki {
    fn openssl(&self, arguments: &str) -> Command {
        let mut command = Command::new("openssl");
        command.args(arguments.split_whitespace()).current_dir(&self.0);
        command
    }

    fn run(&self, arguments: &str) -> Result<()> {
        let output = self.openssl(arguments).output()?;
        ensure!(output.status.success(), "{arguments}: {output:?}");
        Ok(())
    }

    /// Writes and returns `NAME.crt`. An empty `issuer` self-signs. Without extensions, OpenSSL before 3.2 writes version 1.
    fn issue(&self, name: &str, key: &str, issuer: &str, extensions: &str, options: &str) -> Result<String> {
        let subject = name.trim_start_matches("forged-");
        self.run(&format!("req -new -nodes -newkey {key} -keyout {name}.key -subj /CN={subject} -out request"))?;
        fs::write(self.0.path().join("extensions"), extensions)?;
        let extensions = if extensions.is_empty() { "" } else { "-extfile extensions" };
        let signer = match issuer {
            "" => format!("-signkey {name}.key"),
            _ => format!("-CA {issuer}.crt -CAkey {issuer}.key -CAcreateserial"),
        };
        self.run(&format!("x509 -req -in request -out {name}.crt {signer} {extensions} {options}"))?;
        Ok(fs::read_to_string(self.0.path().join(format!("{name}.crt")))?)
    }

    fn serve(&self, program: &Program) -> Result<(Started, SocketAddr)> {
        let (client, peer) = free_ports()?;
        let mut command = program.command();
        command.current_dir(&self.0).args(basic_flags(&program.at("data"), client, peer));
        command.arg(format!("--listen-client-urls=https://{client}"));
        command.args(["--cert-file=server.crt", "--key-file=server.key", "--trusted-ca-file=trusted.crt"]);
        let mut server = Started::new(command)?;
        server.until("ready to serve client requests")?;
        Ok((server, client))
    }

    /// Whether a request with the certificate `name` is served, over TLS 1.2 and over TLS 1.3.
    fn is_served(&self, server: SocketAddr, name: &str) -> Result<[bool; 2]> {
        let request = self.0.path().join("get");
        fs::write(&request, "GET /version HTTP/1.0\r\n\r\n")?;
        let attempt = |version| -> Result<bool> {
            let options = format!("-cipher DEFAULT@SECLEVEL=0 -cert {name}.crt -key {name}.key {version}");
            let mut client = self.openssl(&format!("s_client -quiet -connect {server} {options}"));
            Ok(String::from_utf8_lossy(&client.stdin(fs::File::open(&request)?).output()?.stdout)
                .contains("etcdserver"))
        };
        Ok([attempt("-tls1_2")?, attempt("-tls1_3")?])
    }
}

#[test]
fn client_certificates_get_etcds_verdict() -> Result<()> {
    const PSS: &str = "-sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:digest";
    let pki = Pki(tempfile::tempdir()?);
    let mut trusted = pki.issue("pinned", P256, "", LEAF, "")?;
    trusted += &pki.issue("limited", P256, "", &format!("{CA}\nnameConstraints=permitted;DNS:example.test"), "")?;
    for (name, key) in [("p256", P256), ("p384", P384), ("p521", P521), ("rsa", "rsa:1024")] {
        trusted += &pki.issue(name, key, "", CA, "")?;
        pki.issue(&format!("forged-{name}"), key, "", CA, "")?;
    }
    fs::write(pki.0.path().join("trusted.crt"), trusted)?;
    pki.issue("server", P256, "p256", LEAF, "")?;
    let programs = [Program::new(Kind::Etcd)?, Program::new(Kind::Conclave)?];
    let servers = [pki.serve(&programs[0])?, pki.serve(&programs[1])?];
    let ca_leaf = format!("{CA}\n{LEAF}");
    for case @ (key, issuer, extensions, options, accepted) in [
        (P256, "p256", "", "", true),
        (P256, "p256", &*ca_leaf, "-sha512", true),
        (P521, "p384", "extendedKeyUsage=anyExtendedKeyUsage", "-sha512", true),
        ("ed25519", "p521", "certificatePolicies=critical,1.2.3", "-sha256", true),
        ("rsa:1024", "rsa", LEAF, "-sha384", true),
        ("rsa:1537", "rsa", LEAF, PSS, true),
        ("rsa:2048", "p521", LEAF, "-sha512", true),
        ("rsa:768", "p256", LEAF, "", false),
        (P256, "p256", LEAF, "-sha1", false),
        (P256, "p256", "extendedKeyUsage=codeSigning", "", false),
        (P256, "p256", "1.2.3=critical,ASN1:NULL", "", false),
        (P256, "pinned", LEAF, "", false),
        (P256, "limited", &ca_leaf, "", false),
        (P256, "forged-p256", "", "", false),
        (P256, "forged-p521", &ca_leaf, "", false),
        (P256, "forged-rsa", "", "", false),
        (P256, "forged-rsa", "", PSS, false),
    ] {
        pki.issue("client", key, issuer, extensions, options)?;
        for (program, (_, address)) in programs.iter().zip(&servers) {
            assert_eq!(pki.is_served(*address, "client")?, [accepted; 2], "{}: {case:?}", program.kind.name());
        }
    }
    assert_eq!(pki.is_served(servers[1].1, "pinned")?, [true; 2]);
    Ok(())
}

#[test]
fn server_keys_load_in_every_form() -> Result<()> {
    let pki = Pki(tempfile::tempdir()?);
    pki.issue("trusted", P256, "", LEAF, "")?;
    for (key, conversion) in [(P521, "pkey"), (P256, "ec -no_public"), ("rsa:2048", "rsa -traditional")] {
        let certificate = pki.issue("server", key, "", "", "")?;
        let key = String::from_utf8(pki.openssl(&format!("{conversion} -in server.key")).output()?.stdout)?;
        for (file, text) in [("server.crt", certificate), ("server.key", key.replace("PRIVATE", "OTHER PRIVATE"))] {
            fs::write(pki.0.path().join(file), format!("\u{feff}{}", text.replace('\n', " \r\n")))?;
        }
        let program = Program::new(Kind::Conclave)?;
        let (_server, address) = pki.serve(&program)?;
        assert_eq!(pki.is_served(address, "trusted")?, [true; 2], "{conversion}");
    }
    Ok(())
}
