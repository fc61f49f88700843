//! Runs typical operations with a third-party Rust client and prints each result.

use std::{error::Error, fmt::Debug, fs};

use etcd_client::{
    Certificate, Client, Compare, CompareOp, ConnectOptions, DeleteOptions, GetOptions, Identity, KeyValue,
    LockOptions, PutOptions, SortOrder, SortTarget, TlsOptions, Txn, TxnOp, TxnOpResponse, WatchOptions,
};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

async fn connect(args: &[String], password: &str) -> std::result::Result<Client, etcd_client::Error> {
    let [host, port, authority, certificate, key, user, _] = args else { panic!("seven arguments") };
    let read = |path: &String| fs::read(path).expect("no file found");
    let tls = TlsOptions::new()
        .ca_certificate(Certificate::from_pem(read(authority)))
        .identity(Identity::from_pem(read(certificate), read(key)));
    let options = ConnectOptions::new().with_tls(tls).with_user(user, password);
    Client::connect([format!("https://{host}:{port}")], Some(options)).await
}

fn told<T: Debug>(what: &str, answer: std::result::Result<T, etcd_client::Error>) {
    match answer {
        Ok(answer) => println!("{what}: {answer:?}"),
        Err(etcd_client::Error::GRpcStatus(status)) => println!("{what}: {:?} {}", status.code(), status.message()),
        Err(error) => println!("{what}: {error}"),
    }
}

fn shown(kvs: &[KeyValue]) -> Vec<(String, String, i64, i64, i64)> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let one = |kv: &KeyValue| (text(kv.key()), text(kv.value()), kv.create_revision(), kv.mod_revision(), kv.version());
    kvs.iter().map(one).collect()
}

async fn keys(client: &mut Client) -> Result<()> {
    client.put("a/1", "one", None).await?;
    let before = client.put("a/1", "uno", Some(PutOptions::new().with_prev_key())).await?;
    println!("before: {:?}", before.prev_key().map(KeyValue::value_str));
    client.put("a/2", "two", None).await?;
    println!("get: {:?}", shown(client.get("a/1", None).await?.kvs()));
    let newest = GetOptions::new().with_prefix().with_sort(SortTarget::Mod, SortOrder::Descend);
    println!("list: {:?}", shown(client.get("a/", Some(newest)).await?.kvs()));
    told("another's key", client.get("b", None).await.map(|_| ()));
    told("another's range", client.get("a", Some(GetOptions::new().with_range("c"))).await.map(|_| ()));
    told("another's put", client.put("b", "1", None).await.map(|_| ()));
    for value in ["uno", "due"] {
        let txn = Txn::new()
            .when([Compare::value("a/1", CompareOp::Equal, value), Compare::version("a/1", CompareOp::Greater, 0)])
            .and_then([TxnOp::put("a/txn", "then", None), TxnOp::get("a/1", None)])
            .or_else([TxnOp::delete("a/txn", None)]);
        let answer = client.txn(txn).await?;
        let one = |response| match response {
            TxnOpResponse::Get(found) => format!("{:?}", shown(found.kvs())),
            TxnOpResponse::Delete(deleted) => format!("{} deleted", deleted.deleted()),
            _ => "put".to_owned(),
        };
        println!("txn: {} {:?}", answer.succeeded(), answer.op_responses().into_iter().map(one).collect::<Vec<_>>());
    }
    Ok(())
}

async fn watch(client: &mut Client) -> Result<()> {
    let options = WatchOptions::new().with_prefix().with_prev_key();
    let mut events = client.watch("a/watched/", Some(options)).await?;
    println!("watches: {:?}", events.message().await?.map(|created| created.created()));
    client.put("a/watched/1", "x", None).await?;
    client.put("a/watched/1", "y", None).await?;
    client.delete("a/watched/", Some(DeleteOptions::new().with_prefix())).await?;
    let mut seen = 0;
    while seen < 3 {
        let response = events.message().await?.ok_or("the watch has ended")?;
        for event in response.events() {
            let kv = event.kv().map(|kv| shown(std::slice::from_ref(kv)));
            println!("event: {:?} {kv:?} {}", event.event_type(), event.prev_kv().is_some());
            seen += 1;
        }
    }
    Ok(())
}

async fn lease_and_lock(client: &mut Client) -> Result<()> {
    let lease = client.lease_grant(600, None).await?;
    client.put("a/leased", "x", Some(PutOptions::new().with_lease(lease.id()))).await?;
    let (mut keeper, mut answers) = client.lease_keep_alive(lease.id()).await?;
    keeper.keep_alive().await?;
    println!("lease: {} {:?}", lease.ttl(), answers.message().await?.map(|answer| answer.ttl()));
    let held = client.lock("a/lock", Some(LockOptions::new().with_lease(lease.id()))).await?;
    println!("lock: {:?}", held.key().starts_with(b"a/lock/"));
    told("another's lock", client.lock("b", None).await.map(|_| ()));
    client.unlock(held.key()).await?;
    let leader = client.campaign("a/office", "me", lease.id()).await?;
    println!("elected: {}", leader.leader().is_some());
    let leads = client.leader("a/office").await?;
    println!("leader: {:?}", leads.kv().map(KeyValue::value_str));
    client.lease_revoke(lease.id()).await?;
    println!("gone with it: {:?}", shown(client.get("a/leased", None).await?.kvs()));
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let args: Vec<_> = std::env::args().skip(1).collect();
    let password = args.last().ok_or("a password")?;
    told("a wrong password", connect(&args, &format!("{password}x")).await.map(|_| ()));
    let mut client = connect(&args, password).await?;
    println!("version: {}", client.status().await?.version());
    keys(&mut client).await?;
    watch(&mut client).await?;
    lease_and_lock(&mut client).await?;
    println!("done");
    Ok(())
}
