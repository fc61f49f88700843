//! The operator sets passwords with its certificate, and clients use them without one.

use std::fs;

use anyhow::{Result, ensure};
use conclave_operator::{
    access::{DesiredAccess, ObservedAccess, Permissions, changes},
    members::{Credentials, change_access, permissions, set_password},
};
use conclave_tests::{
    client::Client,
    pki::{self, CertOptions, CertificateAuthority},
    process::{Kind, Options, Server, free_ports},
};
use conclave_wire::etcdserverpb as pb;
use tonic::Code;

#[tokio::test]
async fn passwords_are_set_changed_and_revoked() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (ca, as_root) = (
        CertificateAuthority::new(dir.path(), "ca", (-1, 30))?,
        CertOptions { common_name: "root", ..CertOptions::default() },
    );
    let (root, addresses) = (ca.issue("root", &as_root)?, free_ports()?);
    let url = format!("https://{}", addresses.0);
    let mut flags = ["--client-cert-auth", "--client-cert-optional", "--bcrypt-cost=4"].map(str::to_owned).to_vec();
    flags.extend(["listen", "advertise"].map(|flag| format!("--{flag}-client-urls={url}")));
    let files = [("trusted-ca", &ca.file), ("cert", &root.certificate), ("key", &root.key)];
    flags.extend(files.map(|(flag, file)| format!("--{flag}-file={}", file.display())));
    let server = Server::start(Kind::Conclave, &Options { flags, addresses: Some(addresses), ..Options::default() })?;
    let [trusted, certificate, key] = files.map(|(_, file)| fs::read_to_string(file));
    let tls = Credentials { trusted: trusted?, certificate: certificate?, key: key?, host: "localhost".to_owned() };
    let tls = Some(&tls);
    let desired = DesiredAccess {
        auth_enabled: Some(true),
        users: [("billing".to_owned(), Permissions::new())].into(),
        ..DesiredAccess::default()
    };
    change_access(&url, tls, changes(&desired, &ObservedAccess::default())).await?;
    let users = permissions(&url, tls).await?.users;

    let mut anonymous = Client::connect(&url).await?;
    let mut operator = Client::from_channel(pki::connect(server.client, Some(&root)).await?);
    for user in ["root", "billing"] {
        for password in [Some("first"), Some("second"), None] {
            set_password(&url, tls, user, password).await?;
            for attempt in ["first", "second"] {
                let request = pb::AuthenticateRequest { name: user.to_owned(), password: attempt.to_owned() };
                let rejection = anonymous.auth.authenticate(request).await.err().map(|status| status.code());
                ensure!(rejection == (password != Some(attempt)).then_some(Code::InvalidArgument), "{user} {attempt}");
            }
        }
    }
    ensure!(permissions(&url, tls).await?.users == users, "the users' roles changed");

    let mut revisions = Vec::new();
    for _ in 0..2 {
        set_password(&url, tls, "billing", Some("same")).await?;
        revisions.push(operator.auth.auth_status(pb::AuthStatusRequest {}).await?.into_inner().auth_revision);
    }
    ensure!(revisions[0] == revisions[1], "an unchanged password was written again, which invalidates tokens");

    let read = anonymous.kv.range(pb::RangeRequest { key: "any".into(), ..Default::default() }).await;
    ensure!(read.is_err_and(|status| status.message().contains("user name is empty")), "a read needed no login");
    let untrusted = CertificateAuthority::new(dir.path(), "other", (-1, 30))?.issue("untrusted", &as_root)?;
    ensure!(pki::get(server.client, "/version", Some(&untrusted)).is_err(), "a certificate was not verified");
    Ok(())
}
