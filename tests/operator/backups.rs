//! Backups that continue when a member dies, and the state at an earlier time.

use std::path::PathBuf;
use std::time::SystemTime;

use quorate_base::date;

use super::*;

/// The names sort by age.
fn backups(folder: &Path) -> Vec<PathBuf> {
    let files = std::fs::read_dir(folder).into_iter().flatten().flatten().map(|file| file.path());
    let mut files: Vec<_> =
        files.filter(|file| file.extension().is_some_and(|end| end == "snapshot")).collect();
    files.sort();
    files
}

#[test]
fn backups_fail_over_to_another_member() {
    let mut cluster = Cluster::start("backups");
    let folder = cluster.dir.join("backups");
    // The backup command is given only this admin door.
    let asked = cluster.follower();
    let admin = cluster.node(asked).admin.to_string();
    let flags = ["--every", "1s", "--keep", "2", "--to", text(&folder), "--admin", &admin];
    let mut command = Command::new(QUORATE);
    command.args(["snapshot", "save"]).args(flags).stdout(Stdio::null());
    let _saver = Server(command.spawn().unwrap());

    cluster.doing("waiting for the first backups");
    let first = within(PATIENCE, || backups(&folder).first().cloned()).expect("a backup");
    let newer_than = |than: &PathBuf| within(PATIENCE, || backups(&folder).pop().filter(|last| last > than));
    let before = newer_than(&first).expect("a second one");
    cluster.doing(format!("killing node {asked}, which is asked"));
    cluster.kill(&[asked]);
    let after = newer_than(&newer_than(&before).expect("one more")).expect("backups without it");
    assert!(done(&["snapshot", "verify", text(&after)]).contains("intact"));
    let few = || (backups(&folder).len() <= 2 && !first.exists()).then_some(());
    within(PATIENCE, few).expect("old ones go");

    cluster.doing("giving one to a command");
    let copy = cluster.dir.join("copy");
    let command = format!("cat >{} && echo $QUORATE_BACKUP", copy.display());
    let other = cluster.node(cluster.leader_of(&[1, 2, 3]).unwrap_or(1)).admin.to_string();
    let told = at_last(&["snapshot", "save", "--to-command", &command, "--admin", &other], "quorate-");
    assert!(done(&["snapshot", "verify", text(&copy)]).contains("intact"), "{told}");
    refused_with(&["snapshot", "save", "--to-command", "exit 5", "--admin", &other], &["exit status: 5"]);
}

#[test]
fn the_state_of_an_earlier_time_can_be_restored() {
    let mut cluster = Cluster::start("earlier");
    let file = cluster.dir.join("cluster.json");
    let with = naming(&file);
    let mut client = Client::connect(Config::new(cluster.servers())).unwrap();
    let mut put =
        |key: &str| within(PATIENCE, || client.put(key.as_bytes(), b"value").ok()).expect("a majority");
    put("before");
    let saved = cluster.dir.join("saved");
    at_last(&with(&["snapshot", "save", text(&saved)]), "");
    put("between");
    let now = || SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_millis() as u64;
    let moment = now();
    // The next batch gets a later millisecond.
    within(PATIENCE, || (now() > moment + 1).then_some(()));
    put("after");
    let leader = cluster.leader();
    let last = cluster.node(leader).status().unwrap()["commit"].as_u64().unwrap();

    cluster.doing("replaying the log");
    cluster.kill(&[1, 2, 3]);
    let log = cluster.data_of(leader);
    let replay = |until: &str, to: &Path| {
        let args =
            ["snapshot", "replay", text(&saved), "--log", text(&log), "--until", until, "--to", text(to)];
        args.map(str::to_owned)
    };
    let [earlier, later] = ["earlier", "later"].map(|name| cluster.dir.join(name));
    done(&replay(&date(moment), &earlier));
    done(&replay(&last.to_string(), &later));
    assert!(refused(&replay(&date(moment), &earlier)).contains("exists"));
    let nowhere = cluster.dir.join("nowhere");
    assert!(refused(&replay("1", &nowhere)).contains("the snapshot is later than batch 1"));
    assert!(refused(&replay("999999", &nowhere)).contains("its log ends with batch"));
    assert!(refused(&replay("yesterday", &nowhere)).contains("neither a batch's number"));

    for (file, keys) in
        [(&earlier, ["before", "between"].as_slice()), (&later, &["before", "between", "after"])]
    {
        cluster.doing(format!("restoring {}", file.display()));
        let (native, admin) = (free_port().to_string(), free_port().to_string());
        let data = file.with_extension("data");
        let flags =
            ["--data", text(&data), "--native", &native, "--admin", &admin, "--zk", "off", "--cores", "1"];
        done(&[&["snapshot", "restore", text(file)], &flags[..]].concat());
        let _server = Server::start(&flags);
        let mut client = within(PATIENCE, || Client::connect(Config::new([native.clone()])).ok()).unwrap();
        let has = |key: &&str| client.get(key.as_bytes()).unwrap().is_some();
        let found: Vec<&str> = ["before", "between", "after"].into_iter().filter(has).collect();
        assert_eq!(found, keys);
    }
}
