//! The version control example.

#[path = "../../../client/examples/versions.rs"]
#[expect(dead_code, reason = "the example's main function")]
mod example;

use daemon::testing::Cluster;
use kvdb_client::new_request;

use super::interleave::{Paused, Request, at_every_pair, at_every_request};
use super::{Result, count, start};
use example::Repository;

/// A repository in a cluster that has lost a node.
struct Fixture {
    cluster: Cluster,
    repo: Repository,
}

impl Fixture {
    fn new() -> Result<Self> {
        let (mut cluster, db) = start()?;
        let repo = Repository::create(&db, "lake")?;
        repo.stage("main", "base", Some("0"))?;
        cluster.kill(0)?;
        Ok(Self { cluster, repo })
    }

    fn pause<T: Send + 'static>(
        &self,
        requests: usize,
        operation: impl FnOnce(Repository) -> Result<T> + Send + 'static,
    ) -> Paused<T> {
        let id = self.repo.id.clone();
        Paused::after(requests, &self.cluster, move |db| {
            operation(Repository::instance(&db, &id))
        })
    }

    /// Stages a unique object and returns it.
    fn stage(repo: &Repository, path: &str) -> Result<Option<String>> {
        let object = Some(new_request());
        repo.stage("main", path, object.as_deref()).map(|()| object)
    }

    fn committed(&self, commit: &str, path: &str) -> Result<Option<String>> {
        Ok(self
            .repo
            .read_commit(commit)?
            .tree
            .remove(path)
            .and_then(|entry| entry.1))
    }

    fn assert_descends(&self, head: &str, ancestor: &str) -> Result {
        let mut id = head.to_owned();
        while id != ancestor {
            id = self
                .repo
                .read_commit(&id)?
                .parent
                .expect("an acknowledged commit left the history");
        }
        Ok(())
    }
}

#[test]
fn branches_and_tags_are_isolated() -> Result {
    let f = Fixture::new()?;
    let repo = Repository::open(&f.repo.db, "LAKE")?.unwrap();
    let first = repo.commit("main", "first")?;
    repo.create_tag("v1", &first)?;
    repo.create_branch("fix/x", Some(&first))?;
    repo.stage("fix/x", "base", None)?;
    let second = repo.commit("fix/x", "delete")?;
    assert_eq!(repo.get("fix/x", "base")?, None);
    assert_eq!(repo.get("main", "base")?.unwrap(), "0");
    assert_eq!(
        count(&repo.db, &format!("/instances/{}/staged", repo.id)),
        0
    );
    assert!(repo.create_tag("v1", &second).is_err());
    assert!(repo.create_branch("main", None).is_err());
    assert!(repo.create_branch("new", Some("missing")).is_err());
    assert!(repo.stage("missing", "a", None).is_err());
    assert_eq!(repo.read_tag("v1")?.message, "first");
    Ok(())
}

#[test]
fn staged_write_survives_a_concurrent_commit() -> Result {
    let f = Fixture::new()?;
    f.repo.commit("main", "first")?;
    at_every_pair(|staged, committed| {
        let stage = f
            .pause(0, |repo| Fixture::stage(&repo, "a"))
            .after_reads(staged);
        let commit = f.pause(committed, |repo| repo.commit("main", "racing"));
        let returned = (stage.has_returned(), commit.has_returned());
        let object = stage.finish()?;
        commit.finish()?;
        assert_eq!(f.repo.get("main", "a")?, object, "{staged}, {committed}");
        Ok(returned)
    })
}

#[test]
fn racing_commits_keep_all_writes_and_each_other() -> Result {
    let f = Fixture::new()?;
    at_every_request(|requests| {
        let a = Fixture::stage(&f.repo, "a")?;
        let slow = f.pause(requests, |repo| repo.commit("main", "slow"));
        let reader = f.pause(requests, |repo| repo.get("main", "a"));
        let returned = slow.has_returned();
        let b = Fixture::stage(&f.repo, "b")?;
        let fast = f.repo.commit("main", "fast")?;
        let c = Fixture::stage(&f.repo, "c")?;
        let slow = slow.finish()?;
        assert_eq!(reader.finish()?, a);
        let last = f.repo.commit("main", "last")?;
        for commit in [slow, fast] {
            assert_eq!(f.committed(&commit, "a")?, a);
            f.assert_descends(&last, &commit)?;
        }
        for (path, object) in [("a", a), ("b", b), ("c", c)] {
            assert_eq!(f.committed(&last, path)?, object);
        }
        Ok(returned)
    })
}

#[test]
fn late_writes_lose_no_staged_write_or_commit() -> Result {
    let f = Fixture::new()?;
    at_every_request(|requests| {
        let duplicates = f.pause(0, |repo| Fixture::stage(&repo, "a")).duplicate()?;
        let failing = f.pause(requests, |repo| repo.commit("main", "unknown"));
        if failing.has_returned() {
            return failing.finish().map(|_| true);
        }
        let unknown = failing.abandon();
        let a = Fixture::stage(&f.repo, "a")?;
        let rival = f.repo.commit("main", "rival")?;
        unknown.deliver_late()?;
        duplicates.iter().try_for_each(Request::deliver_late)?;
        let last = f.repo.commit("main", "last")?;
        assert_eq!(f.committed(&last, "a")?, a);
        assert_eq!(f.committed(&last, "base")?.unwrap(), "0");
        f.assert_descends(&last, &rival).map(|()| false)
    })
}

#[test]
fn name_refers_to_one_complete_repository_or_none() -> Result {
    let (mut cluster, db) = start()?;
    cluster.kill(0)?;
    at_every_request(|requests| {
        let slow = Paused::after(requests, &cluster, |db| Repository::create(&db, "lake"));
        let returned = slow.has_returned();
        let results = [Repository::create(&db, "lake"), slow.finish()];
        let created: Vec<_> = results.into_iter().flatten().map(|repo| repo.id).collect();
        assert_eq!(created, [Repository::open(&db, "lake")?.unwrap().id]);
        let delete = Paused::after(requests, &cluster, |db| Repository::delete(&db, "lake"));
        if let Some(repo) = Repository::open(&db, "lake")? {
            assert_eq!(repo.get("main", "a")?, None);
        }
        delete.finish()?;
        assert_eq!(count(&db, "/"), count(&db, "/deleted"));
        Ok(returned)
    })?;

    let duplicates =
        Paused::after(0, &cluster, |db| Repository::create(&db, "lake")).duplicate()?;
    Repository::delete(&db, "lake")?;
    duplicates.iter().try_for_each(Request::deliver_late)?;
    assert!(Repository::open(&db, "lake")?.is_none());
    let recreated = Repository::create(&db, "lake")?;
    assert_eq!(Repository::open(&db, "lake")?.unwrap().id, recreated.id);
    Ok(())
}
