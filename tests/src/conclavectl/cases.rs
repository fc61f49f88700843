//! The command lines to compare.

/// The output formats to test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Forms {
    /// Only the default format.
    Default,
    /// Every format.
    All,
    /// All but protobuf, which contains server IDs in binary.
    Text,
}

/// One command line.
#[derive(Debug)]
pub(super) struct Case {
    pub section: &'static str,
    pub line: &'static str,
    pub forms: Forms,
    pub stdin: &'static str,
    /// Sizes, times and ids may differ between two servers: numbers are left out.
    pub loose: bool,
    /// The reason for an expected difference, if any.
    pub differs: Option<&'static str>,
}

impl Case {
    const fn new(section: &'static str, line: &'static str) -> Self {
        Self { section, line, forms: Forms::Default, stdin: "", loose: false, differs: None }
    }

    const fn all(self) -> Self {
        Self { forms: Forms::All, ..self }
    }

    const fn text(self) -> Self {
        Self { forms: Forms::Text, ..self }
    }

    const fn stdin(self, stdin: &'static str) -> Self {
        Self { stdin, ..self }
    }

    const fn loose(self) -> Self {
        Self { loose: true, ..self }
    }

    const fn differs(self, why: &'static str) -> Self {
        Self { differs: Some(why), ..self }
    }
}

const KEYS: &str = "Keys";
const LINES_THAT_ARE_REFUSED: &str = "Lines that are refused";
const TRANSACTIONS: &str = "Transactions";
const LEASES: &str = "Leases";
const WATCHES: &str = "Watches";
const MEMBERS_AND_ENDPOINTS: &str = "Members and endpoints";
const COMPACTION: &str = "Compaction";
const LOCKS_AND_ELECTIONS: &str = "Locks and elections";
const USERS_AND_ROLES: &str = "Users and roles";
const THE_REST: &str = "The rest";

/// Order matters: cases share server state.
pub(super) const CASES: &[Case] = &[
    Case::new(KEYS, "put greeting hello").all(),
    Case::new(KEYS, "put greeting hallo --prev-kv").all(),
    Case::new(KEYS, "get greeting").all(),
    Case::new(KEYS, "get greeting --hex").all(),
    Case::new(KEYS, "get greet --prefix").all(),
    Case::new(KEYS, "get '' --prefix --limit=2").all(),
    Case::new(KEYS, "get a z --order=DESCEND --sort-by=VERSION").all(),
    Case::new(KEYS, "get greet --prefix --keys-only").all(),
    Case::new(KEYS, "get nothing").all(),
    Case::new(KEYS, "get greeting --count-only --write-out=fields"),
    Case::new(KEYS, "get greeting --print-value-only"),
    Case::new(KEYS, "get greet --prefix --stream"),
    Case::new(KEYS, "get greet --prefix --stream --order=DESCEND"),
    Case::new(KEYS, "get greeting --consistency=s"),
    Case::new(KEYS, "get greeting --rev=2"),
    Case::new(KEYS, "get greeting --rev=99999"),
    Case::new(KEYS, "put from-stdin").stdin("many\nlines\n"),
    Case::new(KEYS, "get from-stdin").all(),
    Case::new(KEYS, "put from-stdin --ignore-value"),
    Case::new(KEYS, "put missing --ignore-value"),
    Case::new(KEYS, "put a -- -5"),
    Case::new(KEYS, "get a").all(),
    Case::new(KEYS, "put a b --lease=7b"),
    Case::new(KEYS, "put '' b"),
    Case::new(KEYS, "put a bbbbbbbbbbbbbbbbbbbbbbbb --max-request-bytes=10"),
    Case::new(KEYS, "del a --prev-kv").text(),
    Case::new(KEYS, "del nothing").all(),
    Case::new(KEYS, "del a b --range"),
    Case::new(KEYS, "del from --prefix --prev-kv"),
    Case::new(LINES_THAT_ARE_REFUSED, "get"),
    Case::new(LINES_THAT_ARE_REFUSED, "get a b --prefix"),
    Case::new(LINES_THAT_ARE_REFUSED, "get a --prefix --from-key"),
    Case::new(LINES_THAT_ARE_REFUSED, "get a --keys-only --count-only"),
    Case::new(LINES_THAT_ARE_REFUSED, "get a --count-only"),
    Case::new(LINES_THAT_ARE_REFUSED, "get a --print-value-only --write-out=json"),
    Case::new(LINES_THAT_ARE_REFUSED, "get a --write-out=xml"),
    Case::new(LINES_THAT_ARE_REFUSED, "get a --order=sideways"),
    Case::new(LINES_THAT_ARE_REFUSED, "get a --sort-by=x"),
    Case::new(LINES_THAT_ARE_REFUSED, "get a --consistency=q"),
    Case::new(LINES_THAT_ARE_REFUSED, "get a --limit=x"),
    Case::new(LINES_THAT_ARE_REFUSED, "get a --limit"),
    Case::new(LINES_THAT_ARE_REFUSED, "get a --foo"),
    Case::new(LINES_THAT_ARE_REFUSED, "get a -x"),
    Case::new(LINES_THAT_ARE_REFUSED, "get a --command-timeout=x"),
    Case::new(LINES_THAT_ARE_REFUSED, "get a --min-create-rev=5 --max-create-rev=2"),
    Case::new(LINES_THAT_ARE_REFUSED, "get a --min-mod-rev=5 --max-mod-rev=2"),
    Case::new(LINES_THAT_ARE_REFUSED, "geet a"),
    Case::new(LINES_THAT_ARE_REFUSED, "put"),
    Case::new(LINES_THAT_ARE_REFUSED, "put a"),
    Case::new(LINES_THAT_ARE_REFUSED, "put a b --ignore-value"),
    Case::new(LINES_THAT_ARE_REFUSED, "put a b --lease=zz"),
    Case::new(LINES_THAT_ARE_REFUSED, "del"),
    Case::new(LINES_THAT_ARE_REFUSED, "del a b c"),
    Case::new(LINES_THAT_ARE_REFUSED, "del --prefix a b"),
    Case::new(LINES_THAT_ARE_REFUSED, "get a --endpoints=127.0.0.1:1 --command-timeout=1s"),
    Case::new(LINES_THAT_ARE_REFUSED, "put a b --endpoints=127.0.0.1:1 --command-timeout=1s"),
    Case::new(LINES_THAT_ARE_REFUSED, "get a --endpoints=localhost --command-timeout=1s")
        .differs("etcdctl waits for the time to pass; we say at once that there is no port"),
    Case::new(LINES_THAT_ARE_REFUSED, "get a --cert=a.pem"),
    Case::new(TRANSACTIONS, "txn").all().stdin("value(\"a\") = \"-5\"\n\nput t 1\nget a\ndel nothing\n\nput t 2\n\n"),
    Case::new(TRANSACTIONS, "txn").all().stdin(
        "version(\"t\") > \"0\"\ncreate(\"t\") > \"0\"\nmod(\"t\") > \"0\"\n\nget t\nput \"x y\" \"z\\x00\"\n\n\n",
    ),
    Case::new(TRANSACTIONS, "txn -i").stdin("value(\"a\") = \"-5\"\n\nput t 1\nget a\ndel nothing\n\nput t 2\n\n"),
    Case::new(TRANSACTIONS, "txn x"),
    Case::new(TRANSACTIONS, "txn").stdin("mod \"a\" = \"1\"\n\n\n\n"),
    Case::new(TRANSACTIONS, "txn").stdin("mod(\"a\") = 1\n\n\n\n"),
    Case::new(TRANSACTIONS, "txn").stdin("age(\"a\") = \"1\"\n\n\n\n"),
    Case::new(TRANSACTIONS, "txn").stdin("mod(\"a\") = \"x\"\n\n\n\n"),
    Case::new(TRANSACTIONS, "txn").stdin("\nput\n\n\n"),
    Case::new(TRANSACTIONS, "txn").stdin("\nput a b --foo\n\n\n"),
    Case::new(TRANSACTIONS, "txn").stdin("\nput a b\nput a c\n\n\n"),
    Case::new(TRANSACTIONS, "txn").stdin("a"),
    Case::new(TRANSACTIONS, "txn").stdin("lease(\"a\") = \"0\"\n\n\nget a\n\n").differs("etcdctl ends in a panic"),
    Case::new(TRANSACTIONS, "txn").stdin("mod(\"a\") == \"0\"\n\n\n\n").differs("etcdctl ends in a panic"),
    Case::new(LEASES, "lease grant 600").loose(),
    Case::new(LEASES, "put k1 v --lease=LEASE").all(),
    Case::new(LEASES, "get k1 --hex").text(),
    Case::new(LEASES, "lease timetolive LEASE").text().loose(),
    Case::new(LEASES, "lease timetolive LEASE --keys").text().loose(),
    Case::new(LEASES, "lease list").text().loose(),
    Case::new(LEASES, "lease list --hex").text().loose(),
    Case::new(LEASES, "lease keep-alive --once LEASE").text(),
    Case::new(LEASES, "lease keep-alive --once 123"),
    Case::new(LEASES, "lease timetolive 123").text(),
    Case::new(LEASES, "lease revoke LEASE"),
    Case::new(LEASES, "lease revoke LEASE"),
    Case::new(LEASES, "get k1"),
    Case::new(LEASES, "lease grant"),
    Case::new(LEASES, "lease grant x"),
    Case::new(LEASES, "lease grant 9999999999"),
    Case::new(LEASES, "lease revoke"),
    Case::new(LEASES, "lease revoke zz"),
    Case::new(LEASES, "lease timetolive"),
    Case::new(LEASES, "lease keep-alive"),
    Case::new(LEASES, "lease revoke 123 --write-out=protobuf"),
    Case::new(LEASES, "lease foo").differs("etcdctl prints its help and ends with 0"),
    Case::new(WATCHES, "watch a --rev=1 -- false"),
    Case::new(WATCHES, "watch"),
    Case::new(WATCHES, "watch a b --prefix"),
    Case::new(WATCHES, "watch a --"),
    Case::new(WATCHES, "watch -i").stdin("watch\n"),
    Case::new(WATCHES, "watch -i").stdin("watch a --\n"),
    Case::new(WATCHES, "watch -i").stdin("foo\n"),
    Case::new(MEMBERS_AND_ENDPOINTS, "member list").text(),
    Case::new(MEMBERS_AND_ENDPOINTS, "member list --hex").text(),
    Case::new(MEMBERS_AND_ENDPOINTS, "member list --consistency=s"),
    Case::new(MEMBERS_AND_ENDPOINTS, "member list --consistency=x").differs("etcdctl names another flag's value"),
    Case::new(MEMBERS_AND_ENDPOINTS, "member add"),
    Case::new(MEMBERS_AND_ENDPOINTS, "member add m4"),
    Case::new(MEMBERS_AND_ENDPOINTS, "member add m4 http://127.0.0.1:1"),
    Case::new(MEMBERS_AND_ENDPOINTS, "member add m4 --peer-urls=xx"),
    Case::new(MEMBERS_AND_ENDPOINTS, "member add m4 --peer-urls=http://a"),
    Case::new(MEMBERS_AND_ENDPOINTS, "member remove"),
    Case::new(MEMBERS_AND_ENDPOINTS, "member remove zz"),
    Case::new(MEMBERS_AND_ENDPOINTS, "member remove 123"),
    Case::new(MEMBERS_AND_ENDPOINTS, "member update 123"),
    Case::new(MEMBERS_AND_ENDPOINTS, "member promote 123"),
    Case::new(MEMBERS_AND_ENDPOINTS, "endpoint health").text().loose(),
    Case::new(MEMBERS_AND_ENDPOINTS, "endpoint health --cluster").text().loose(),
    Case::new(MEMBERS_AND_ENDPOINTS, "endpoint status").text().loose(),
    Case::new(MEMBERS_AND_ENDPOINTS, "endpoint status --cluster").loose(),
    Case::new(MEMBERS_AND_ENDPOINTS, "endpoint hashkv").text().loose(),
    Case::new(MEMBERS_AND_ENDPOINTS, "endpoint hashkv --rev=2").loose(),
    Case::new(MEMBERS_AND_ENDPOINTS, "endpoint hashkv --rev=99999"),
    Case::new(MEMBERS_AND_ENDPOINTS, "endpoint health --write-out=protobuf"),
    Case::new(MEMBERS_AND_ENDPOINTS, "endpoint status --endpoints=127.0.0.1:1 --command-timeout=1s"),
    Case::new(MEMBERS_AND_ENDPOINTS, "endpoint health --endpoints=127.0.0.1:1 --command-timeout=1s").loose(),
    Case::new(MEMBERS_AND_ENDPOINTS, "endpoint hashkv --endpoints=127.0.0.1:1 --command-timeout=1s"),
    Case::new(MEMBERS_AND_ENDPOINTS, "move-leader"),
    Case::new(MEMBERS_AND_ENDPOINTS, "move-leader zz"),
    Case::new(MEMBERS_AND_ENDPOINTS, "move-leader 123"),
    Case::new(MEMBERS_AND_ENDPOINTS, "alarm list").text(),
    Case::new(MEMBERS_AND_ENDPOINTS, "alarm disarm").text(),
    Case::new(MEMBERS_AND_ENDPOINTS, "alarm list x"),
    Case::new(MEMBERS_AND_ENDPOINTS, "defrag").loose(),
    Case::new(MEMBERS_AND_ENDPOINTS, "downgrade validate"),
    Case::new(MEMBERS_AND_ENDPOINTS, "downgrade enable a b"),
    Case::new(LOCKS_AND_ELECTIONS, "lock"),
    Case::new(LOCKS_AND_ELECTIONS, "lock l echo held"),
    Case::new(LOCKS_AND_ELECTIONS, "lock l --ttl=5 -- sh -c 'echo $ETCD_LOCK_REV; exit 3'"),
    Case::new(LOCKS_AND_ELECTIONS, "lock l --ttl=x"),
    Case::new(LOCKS_AND_ELECTIONS, "get l/ --prefix"),
    Case::new(LOCKS_AND_ELECTIONS, "elect"),
    Case::new(LOCKS_AND_ELECTIONS, "elect e"),
    Case::new(LOCKS_AND_ELECTIONS, "elect e me --listen"),
    Case::new(LOCKS_AND_ELECTIONS, "elect a b c"),
    Case::new(COMPACTION, "compaction"),
    Case::new(COMPACTION, "compaction x"),
    Case::new(COMPACTION, "compaction 5"),
    Case::new(COMPACTION, "compaction 5"),
    Case::new(COMPACTION, "compaction 99999"),
    Case::new(COMPACTION, "compaction 6 --physical"),
    Case::new(COMPACTION, "get greeting --rev=2"),
    Case::new(COMPACTION, "watch greeting --rev=2"),
    Case::new(COMPACTION, "watch greeting --rev=2 --write-out=json"),
    Case::new(COMPACTION, "watch greeting --rev=2 --write-out=fields"),
    Case::new(USERS_AND_ROLES, "auth status").all(),
    Case::new(USERS_AND_ROLES, "auth status x"),
    Case::new(USERS_AND_ROLES, "auth enable"),
    Case::new(USERS_AND_ROLES, "user add root:secret").all(),
    Case::new(USERS_AND_ROLES, "user add alice --new-user-password=wonder"),
    Case::new(USERS_AND_ROLES, "user add bob --interactive=false").stdin("builder\n"),
    Case::new(USERS_AND_ROLES, "user add cert --no-password"),
    Case::new(USERS_AND_ROLES, "user add"),
    Case::new(USERS_AND_ROLES, "user add :x"),
    Case::new(USERS_AND_ROLES, "user list").all(),
    Case::new(USERS_AND_ROLES, "user list x"),
    Case::new(USERS_AND_ROLES, "role add front").all(),
    Case::new(USERS_AND_ROLES, "role add"),
    Case::new(USERS_AND_ROLES, "role grant-permission front read a").all(),
    Case::new(USERS_AND_ROLES, "role grant-permission front readwrite greet --prefix"),
    Case::new(USERS_AND_ROLES, "role grant-permission front write k --from-key"),
    Case::new(USERS_AND_ROLES, "role grant-permission front write b d"),
    Case::new(USERS_AND_ROLES, "role grant-permission front write d b"),
    Case::new(USERS_AND_ROLES, "role grant-permission front see a"),
    Case::new(USERS_AND_ROLES, "role grant-permission front read"),
    Case::new(USERS_AND_ROLES, "role grant-permission front read a b --prefix"),
    Case::new(USERS_AND_ROLES, "role grant-permission front read a --prefix --from-key"),
    Case::new(USERS_AND_ROLES, "role grant-permission back read a"),
    Case::new(USERS_AND_ROLES, "role get front").all(),
    Case::new(USERS_AND_ROLES, "role get back"),
    Case::new(USERS_AND_ROLES, "role list").all(),
    Case::new(USERS_AND_ROLES, "user grant-role alice front").all(),
    Case::new(USERS_AND_ROLES, "user grant-role alice back"),
    Case::new(USERS_AND_ROLES, "user grant-role alice"),
    Case::new(USERS_AND_ROLES, "user get alice").all(),
    Case::new(USERS_AND_ROLES, "user get alice --detail"),
    Case::new(USERS_AND_ROLES, "user get nobody"),
    Case::new(USERS_AND_ROLES, "get greeting --user=alice:wonder"),
    Case::new(USERS_AND_ROLES, "auth enable"),
    Case::new(USERS_AND_ROLES, "auth status"),
    Case::new(USERS_AND_ROLES, "get greeting"),
    Case::new(USERS_AND_ROLES, "get greeting --user=alice:wonder"),
    Case::new(USERS_AND_ROLES, "get greeting --user=alice --password=wonder"),
    Case::new(USERS_AND_ROLES, "get greeting --user=alice:wrong"),
    Case::new(USERS_AND_ROLES, "get greeting --user=nobody:wonder"),
    Case::new(USERS_AND_ROLES, "get greeting --user=cert:x"),
    Case::new(USERS_AND_ROLES, "get other --user=alice:wonder"),
    Case::new(USERS_AND_ROLES, "put a b --user=alice:wonder"),
    Case::new(USERS_AND_ROLES, "put greeting moin --prev-kv --user=alice:wonder"),
    Case::new(USERS_AND_ROLES, "del k z --user=alice:wonder"),
    Case::new(USERS_AND_ROLES, "del k z --prev-kv --user=alice:wonder"),
    Case::new(USERS_AND_ROLES, "txn --user=alice:wonder").stdin("mod(\"a\") > \"0\"\n\nput k 1\n\nget other\n\n"),
    Case::new(USERS_AND_ROLES, "watch other --user=alice:wonder"),
    Case::new(USERS_AND_ROLES, "compaction 7 --user=alice:wonder"),
    Case::new(USERS_AND_ROLES, "member list --consistency=s"),
    Case::new(USERS_AND_ROLES, "user get alice --user=alice:wonder"),
    Case::new(USERS_AND_ROLES, "user get bob --user=alice:wonder"),
    Case::new(USERS_AND_ROLES, "role get front --user=alice:wonder"),
    Case::new(USERS_AND_ROLES, "user list --user=alice:wonder"),
    Case::new(USERS_AND_ROLES, "role get root --user=root:secret").all(),
    Case::new(USERS_AND_ROLES, "user delete root --user=root:secret"),
    Case::new(USERS_AND_ROLES, "user revoke-role root root --user=root:secret"),
    Case::new(USERS_AND_ROLES, "user passwd alice --interactive=false --user=root:secret").stdin("land\n"),
    Case::new(USERS_AND_ROLES, "get greeting --user=alice:wonder"),
    Case::new(USERS_AND_ROLES, "get greeting --user=alice:land"),
    Case::new(USERS_AND_ROLES, "role revoke-permission front a --user=root:secret"),
    Case::new(USERS_AND_ROLES, "role revoke-permission front a --user=root:secret"),
    Case::new(USERS_AND_ROLES, "role revoke-permission front greet --prefix --user=root:secret"),
    Case::new(USERS_AND_ROLES, "role revoke-permission front k --from-key --user=root:secret"),
    Case::new(USERS_AND_ROLES, "user revoke-role alice front --user=root:secret"),
    Case::new(USERS_AND_ROLES, "user revoke-role alice front --user=root:secret"),
    Case::new(USERS_AND_ROLES, "user delete alice --user=root:secret"),
    Case::new(USERS_AND_ROLES, "role delete front --user=root:secret"),
    Case::new(USERS_AND_ROLES, "auth disable --user=root:secret"),
    Case::new(USERS_AND_ROLES, "auth status --user=root:secret"),
    Case::new(USERS_AND_ROLES, "get other"),
    Case::new(THE_REST, "snapshot save"),
    Case::new(THE_REST, "snapshot save /nowhere --endpoints=a:1,b:2"),
    Case::new(THE_REST, "completion"),
    Case::new(THE_REST, "completion tcsh"),
    Case::new(THE_REST, "version").loose(),
];

/// The text before the table.
pub(super) const INTRODUCTION: &str = "\
# conclavectl

The command line of Conclave. Who knows etcdctl knows it: commands, flags, output in all five forms, errors and exit codes are those of
etcdctl 3.7.1, and it serves etcd clusters as well. `conclavectl help COMMAND` shows examples.

## Beyond etcdctl

- `conclavectl status`: the whole cluster on one screen: members, leader, lag, sizes, alarms, versions, what is wrong and what to do. It
  ends with exit code 1 if something is wrong.
- Errors say what to do: behind etcdctl's line `Error: …` stands a line `Hint: …` where there is something to be done.
- Settings are read from `CONCLAVECTL_…` too, which count more than `ETCDCTL_…`.
- A value of a flag or variable that makes no sense is always refused; etcdctl passes over those of variables.
- `snapshot save` checks the digest of what it was sent before the file gets its name; `snapshot status` and `snapshot verify` read all of
  a file. It is in etcd's format; with `--archive` in Conclave's own, which also holds what etcd has no place for.
- `import etcd-snapshot`, `export etcd-snapshot` and `mirror`: moving in from etcd, and back (`docs/migration.md`).
- `snapshot restore` makes a member's folder of such a file, with the flags of `etcdutl snapshot restore`. Revisions go up by 1,000,000,000
  and history is marked compacted unless `--bump-revision=0` is given (etcdutl leaves both as they are unless it is asked), and the ids depend
  on the file too (`docs/operations/restore.md`). `--wal-dir` and `--initial-memory-map-size` are not there.
- `cluster progress|can-stop|can-remove|replace|drain`: what operators ask before, and do, when a member is stopped or replaced
  (`docs/operations/replacing-a-member.md`). `cluster certificates`: what members show and trust now (`docs/operations/tls.md`).
- `recover --new-cluster` does offline, with questions, what etcd's `--force-new-cluster` does at a start.
- `backup create|run|list|verify|fetch|restore|prune`: backups in a folder, S3, GCS or Azure, also on a schedule and with
  retention (`docs/operations/backup.md`).
- `debug identity|hard-state|log|store DATA`: what lies in a stopped member's data folder, by the code that a start runs; nothing is written.
- `debug skip-entry`: skips a log entry that stops every member (`docs/operations/skip-entry.md`).
- `lock NAME -- PROGRAM` stops the program, with all that it started, before somebody else can have the lock; `lock` and `elect` without a
  program end then. See [Locks](#locks).
- `quota`: what may lie below a prefix (`docs/operations/quota.md`).
- `tree`, `history`, `diff` and `edit`: see [Looking at keys](#looking-at-keys-and-changing-them-by-hand).
- `context`: clusters by name, from a file. See [Contexts](#contexts).
- `make-mirror` writes together what was changed together, goes on when members come and go, and can leave a prefix away or give another.
- `man` writes [manual pages](#manual-pages).
- A password never appears in the output of `--debug`.

## Locks

```
$ conclavectl lock deploy -- sh -c 'env | grep _LOCK_'
ETCD_LOCK_KEY=deploy/17cddb6e298e600
ETCD_LOCK_REV=4
CONCLAVE_LOCK_TOKEN=4
```

Unlike etcdctl, `lock` ties the program and all its descendants to the lock. `queue work` and `cron` supervise their programs in the same way.

| Event | Result |
|---|---|
| The program exits | The lock is released once its background processes have exited too. Its exit code becomes the command's |
| `conclavectl` gets a terminating signal | Every process gets the signal, and SIGKILL after `--kill-after` (10 s). Use 0 for interactive programs that handle Ctrl-C |
| `conclavectl` is killed | A watchdog process kills them all, before the lock expires |
| The cluster is unreachable | They get SIGTERM a tenth of `--ttl` before the lock can expire, then SIGKILL. Exit code 75 |
| The key is deleted or the lease revoked | They are killed as soon as that is seen, by when the next holder may have started. Exit code 75 |

An outage shorter than a third of `--ttl` is tolerated, and so is the loss of one member. The program cannot be stopped if `conclavectl` is paused, if it is
killed together with the watchdog, or if the program has changed to a user that they may not signal. For those cases, have the protected resource reject a
`CONCLAVE_LOCK_TOKEN` lower than one that it has seen.

Once connected, a waiting `lock` or `elect`, `watch`, `queue work`, `topic consume` and `cron` reconnect after any outage and say so on the standard error.
A waiter also names the key that it waits for, because every key under `NAME/` counts as part of the queue.

## Services

```
$ conclavectl service register payments 10.0.0.7:8080 --zone=a &
+ 10.0.0.7:8080 weight=1 zone=a
$ conclavectl service list payments
10.0.0.7:8080 weight=1 zone=a
```

An instance is gone when its command ends, whichever way. `service watch` shows each change. Client libraries read the same records
(`docs/clients`). With `--check` the cluster itself asks the instance, and the command comes back (`docs/operations/health-checks.md`).

## Looking at keys, and changing them by hand

All of these take `-w json` too, with keys and values in base64 as etcdctl's, and show colours at a terminal unless `NO_COLOR` is set.

`tree [PREFIX]` shows keys by the parts of their names. `--separator`, `--depth`, `--limit` (lines) and `--rev` say how; `--sizes` reads the
values too. What has no line is counted where it belongs, so memory is bounded by `--limit`.

```
$ conclavectl tree /app/ --sizes
/app/  4 keys, 19 B
├── motd  12 B
├── new  1 B
└── web/  2 keys, 6 B
    ├── host  2 B
    └── port  4 B
```

`history KEY` shows what a key was, newest first, and where history ends.

```
$ conclavectl history /app/db/host
revision 10  deleted
revision 5  version 1  d1
This is the key's complete history.
```

`diff REVISION [REVISION]` shows what changed between two revisions, or since one; `--prefix` and `--keys-only` narrow it. Keys are read in
pages, and values only of keys that changed.

```
$ conclavectl diff 8 --prefix=/app/motd
--- /app/motd	revision 6, version 1
+++ /app/motd	revision 11, version 2
@@ -1,2 +1,2 @@
 hello
-world
+people
$ conclavectl diff 8 --prefix=/app/ --keys-only
- /app/db/host
~ /app/motd
+ /app/new
~ /app/web/port
```

`edit KEY` opens `$VISUAL`, `$EDITOR` or `vi` on the value. It is written only if nobody else changed the key meanwhile; the key keeps its
lease. `--hex` edits what is no text.

```
$ conclavectl edit /app/motd
Error: another client changed /app/motd during the edit: nothing was written
Hint:  Check the current value with `conclavectl history`, then edit it again.
Hint:  Your edit is saved in /tmp/conclavectl-b30QDa-motd
```

## Contexts

A context is a name for a cluster: its endpoints, certificates and user, and the source of its password, which is never in the file.
These credentials go only to the context's own endpoints, unless both `--context` and `--endpoints` are on the command line. Credentials in `ETCDCTL_…`
variables are not sent to a context's endpoints; use `CONCLAVECTL_…` for that.

```
$ conclavectl context set lab --endpoints=127.0.0.1:42790
$ conclavectl context set other --endpoints=127.0.0.1:41790 --user=alice --password-command='pass show other'
$ conclavectl context use lab
$ conclavectl context list
* lab  127.0.0.1:42790
  other  127.0.0.1:41790  as alice
$ conclavectl --context=other get greeting
```

A flag counts more than the environment, which counts more than the context; `--context=` asks for none. A certificate and its key come from
the same place, and so do user and password unless `--password` is given. The file is `$CONCLAVECTL_CONFIG`, or `conclavectl/config.toml` in
`$XDG_CONFIG_HOME` (`~/.config`). It may be edited by hand; what makes no sense is refused with its line:

```
Error: /home/alice/.config/conclavectl/config.toml, line 9: unknown field `password`, expected one of `endpoints`, …
```

## Manual pages

`conclavectl man DIR` writes one page for each command, `conclavectl man` prints the first.

```
$ conclavectl man ~/.local/share/man/man1 && man conclavectl-lock
```

## What is wrong, and how well it goes

These ask any etcd cluster too. `-w json` gives programs the same (not of `check`).

`conclavectl doctor` looks closer than `status`: at the endpoints as they were named, certificates, clocks, disks, quota, history, large and hot
keys, users. Each finding has its evidence, what follows from it, and what mends it. Exit code 0: nothing needs a person now; 1: something is
wrong, or soon will be. It changes nothing.

```console
$ conclavectl --endpoints=https://127.0.0.1:42379 --cacert=ca.pem doctor
Cluster dc50b8daae93b3e0: 1 members, 1 responding. Leader: t1. Revision: 1.

WARN   the certificate that t1 presents on its client port expires in 12 days
       clients and peers reject an expired certificate
     → replace the certificate file; `conclavectl cluster certificates` shows its path and whether the new one is in use

NOTE   one voter: the cluster is unavailable if it fails
       three voters survive the loss of one
     → add two members; for each: `conclavectl member add NAME --peer-urls=URL --learner`, start it, then `conclavectl member promote ID`

Errors: 0, warnings: 1, notes: 1.
```

`conclavectl top` shows what members do, each second anew: q ends it, the arrows choose the column to sort by, k shows which keys change. What a
server does not count has no column. Metrics are read where clients are served, or at `--metrics-urls`. Without a terminal, or with `--once`,
it is one table:

```console
$ conclavectl top --once --keys
Cluster 992e99d3324d8279. Leader: c1. Revision: 107887, 7939.7 changes/s. Leases: 0.
┌──────┬────────┬─────┬─────────┬──────────┬──────────┬──────────┬──────────┬────────┬────────┬─────┬────────┬───────┬────────┐
│ NAME │  ROLE  │ LAG │ READS/s │ WRITES/s │ DISK P99 │ WATCHERS │ EVENTS/s │  IN/s  │ OUT/s  │ CPU │ MEMORY │ SIZE  │ IN USE │
├──────┼────────┼─────┼─────────┼──────────┼──────────┼──────────┼──────────┼────────┼────────┼─────┼────────┼───────┼────────┤
│   c1 │ leader │   0 │       0 │     7909 │     8 ms │        1 │     7909 │ 2.5 MB │ 3.1 MB │ 58% │ 142 MB │ 25 MB │  25 MB │
└──────┴────────┴─────┴─────────┴──────────┴──────────┴──────────┴──────────┴────────┴────────┴─────┴────────┴───────┴────────┘
┌────────────────────────────────────────┬───────────┐
│               KEYS UNDER               │ CHANGES/s │
├────────────────────────────────────────┼───────────┤
│ \"/conclavectl-bench/0d9254a9298f4ace/\" │    7828.9 │
└────────────────────────────────────────┴───────────┘
```

`conclavectl check perf|datascale` have etcdctl's loads, measures, lines and exit codes. Stopped by Ctrl-C they delete their keys and judge
nothing (code 5), where etcdctl judges the part that was done.

```console
$ conclavectl check perf --auto-compact
Compacting with revision 29888
Compacted with revision 29888
PASS: Throughput is 151 writes/s
PASS: Slowest request took 0.164332s
PASS: Stddev is 0.008952s
PASS
```

`conclavectl bench put|get|txn|watch|lease|lock` loads a cluster and shows how long requests take. With `--rate` a latency counts from when the
request was due, so that a stall counts for all that waited in it; without, each client asks again once it is answered. Its keys lie under a
prefix of their own and are deleted at the end, also after Ctrl-C; their history stays until it is compacted.

```console
$ conclavectl bench put --seconds=3
put: 50 clients over 5 connections, no rate limit, for 3.0 s
6617 requests, 2198 a second; 0 failed
┌──────────┬───────┬───────┬───────┬───────┬───────┐
│ MS: MEAN │  P50  │  P90  │  P99  │ P99.9 │  MAX  │
├──────────┼───────┼───────┼───────┼───────┼───────┤
│    22.74 │ 22.28 │ 34.08 │ 39.85 │ 46.66 │ 50.52 │
└──────────┴───────┴───────┴───────┴───────┴───────┘
```

## Compared with etcdctl, line by line

Each line was run by etcdctl and by conclavectl against servers with the same history, first etcd 3.7.1, then Conclave; *same* means the
same standard output, the same `Error:` lines and the same exit code, apart from ids, addresses, times and sizes. This file is written by
`cargo run -p conclave-test-tools --bin conclavectl-table`, and a test holds it against what the two print today.
";
