//! Version-control metadata in the manner of lakeFS.
//!
//! ```text
//! /repos/<name>/<ticket>/<id>                      a claim to the name
//! /deleted/<id>                                    permanent, so that a delayed write cannot restore the repository
//! /instances/<id>/active                           written last on creation
//! /instances/<id>/branches/<branch>                head commit and open staging token
//! /instances/<id>/staged/<branch>/<token>/<write>  one staged change
//! /instances/<id>/commits/<sha256>
//! /instances/<id>/tags/<tag>
//! ```
//!
//! # No acknowledged staged write is lost
//!
//! A branch record holds its head commit and the number of its open staging area, which lakeFS and the code call a staging token.
//!
//! | Staging | Committing |
//! | --- | --- |
//! | 1. Read the open area's number | 1. Seal it by incrementing the number |
//! | 2. Put the change in that area, at a unique key | 2. List the staged changes, then read the head, and merge both into a commit |
//! | 3. Read the number again; if the area was sealed, repeat step 2 | 3. Move the head by conditional put; if that fails, repeat from step 2 |
//! | 4. Acknowledge | 4. Delete the sealed areas' changes |
//!
//! If staging finds its area still open, its put was confirmed before any seal of that area. Every committer that may delete the
//! change therefore lists it, or reads a head that already contains it. A late delete affects only sealed areas.
//!
//! Each change carries a per-path revision, so one that arrives late cannot undo a newer change. Of concurrent changes to one path,
//! one wins.
//!
//! A creator claims the repository name and continues only if it then sees no rival, so at most one succeeds; both can fail.
//! Deletion first unlinks the instance with a permanent marker, then deletes its keys.
//!
//! For brevity, a commit holds its whole tree in one value of at most 1 MiB, and staging reads the whole branch. Unreachable commits,
//! and writes through handles to a deleted repository, are not collected.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kvdb_client::problem::Code;
use kvdb_client::{
    Client, Condition, Database, Dot, Key, KeyBuilder, ReadOptions, WriteOptions, new_request,
};
use serde::{Deserialize, Serialize};
use serde_json::{from_slice, to_vec};
use sha2::{Digest as _, Sha256};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const MAX_ATTEMPTS: usize = 100;
const CONTENDED: &str = "the branch is contended; retry";

/// Each path's revision and object address; `None` marks a deletion. The greater entry wins a merge.
pub(crate) type Tree = BTreeMap<String, (u64, Option<String>)>;

#[derive(Serialize, Deserialize)]
pub(crate) struct Commit {
    pub(crate) parent: Option<String>,
    pub(crate) message: String,
    pub(crate) tree: Tree,
}

#[derive(Serialize, Deserialize)]
struct Branch {
    head: Option<String>,
    /// The open staging token. All lower tokens are sealed.
    token: u64,
}

pub(crate) struct Repository {
    pub(crate) db: Database,
    /// Unique, so a recreated repository shares no keys with its predecessor.
    pub(crate) id: String,
}

impl Repository {
    /// Of concurrent creators, at most one succeeds. [`Self::delete`] clears an interrupted creation.
    pub(crate) fn create(db: &Database, name: &str) -> Result<Self> {
        let repo = Self::instance(db, &new_request());
        let options = WriteOptions::default();
        for id in db.claim(&link(name)?, &repo.id, &options)?.claimants() {
            if id != repo.id && !exists(db, &deleted(id))? {
                repo.destroy(name)?;
                return Err(format!("repository {name} exists or is being created").into());
            }
        }
        repo.create_branch("main", None)?;
        db.put(&repo.path(&["active"]).key()?, b"", &options)?;
        Ok(repo)
    }

    pub(crate) fn open(db: &Database, name: &str) -> Result<Option<Self>> {
        let claims = db.resolve_claims(&link(name)?, &ReadOptions::default())?;
        for repo in claims.claimants().map(|id| Self::instance(db, id)) {
            if exists(db, &repo.path(&["active"]))? && !exists(db, &deleted(&repo.id))? {
                return Ok(Some(repo));
            }
        }
        Ok(None)
    }

    /// Repeat it after a failure.
    pub(crate) fn delete(db: &Database, name: &str) -> Result<()> {
        let claims = db.resolve_claims(&link(name)?, &ReadOptions::default())?;
        claims
            .claimants()
            .try_for_each(|id| Self::instance(db, id).destroy(name))
    }

    /// Unlinks first, so that a partly deleted repository cannot be opened.
    fn destroy(&self, name: &str) -> Result<()> {
        let options = WriteOptions::default();
        self.db.put(&deleted(&self.id).key()?, b"", &options)?;
        self.delete_below(&self.path(&[]), |_| true)?;
        Ok(self.db.release_claim(&link(name)?, &self.id)?)
    }

    pub(crate) fn create_branch(&self, name: &str, from: Option<&str>) -> Result<()> {
        from.map(|id| self.read_commit(id)).transpose()?;
        let head = from.map(String::from);
        self.insert(&["branches", name], &to_vec(&Branch { head, token: 0 })?)
    }

    pub(crate) fn create_tag(&self, name: &str, commit: &str) -> Result<()> {
        self.read_commit(commit)?;
        self.insert(&["tags", name], commit.as_bytes())
    }

    pub(crate) fn read_tag(&self, name: &str) -> Result<Commit> {
        let key = self.path(&["tags", name]).key()?;
        let value = self.db.get(&key, &ReadOptions::default())?;
        self.read_commit(str::from_utf8(
            &value.ok_or(format!("no tag {name}"))?.bytes,
        )?)
    }

    pub(crate) fn read_commit(&self, id: &str) -> Result<Commit> {
        let key = self.path(&["commits", id]).key()?;
        let value = self.db.get(&key, &ReadOptions::default())?;
        Ok(from_slice(&value.ok_or(format!("no commit {id}"))?.bytes)?)
    }

    /// Reads a path, including staged changes.
    pub(crate) fn get(&self, branch: &str, path: &str) -> Result<Option<String>> {
        let (mut tree, ..) = self.working_tree(branch)?;
        Ok(tree.remove(path).and_then(|(_, object)| object))
    }

    /// Stages an object address, or a deletion. After an error, the change may still take effect.
    pub(crate) fn stage(&self, branch: &str, path: &str, object: Option<&str>) -> Result<()> {
        let (tree, Branch { mut token, .. }, _) = self.working_tree(branch)?;
        let revision = tree.get(path).map_or(0, |(revision, _)| revision + 1);
        let change = to_vec(&BTreeMap::from([(path, (revision, object))]))?;
        let staged = self.path(&["staged", branch]);
        for _ in 0..MAX_ATTEMPTS {
            let key = staged.number(token).segment(&new_request()).key()?;
            self.db.put(&key, &change, &WriteOptions::default())?;
            // If the token was sealed meanwhile, its commit may have missed this write.
            let open = self.read_branch(branch)?.0.token;
            if open <= token {
                return Ok(());
            }
            token = open;
        }
        Err(CONTENDED.into())
    }

    /// Commits every change that was acknowledged before the call, and returns the commit's id.
    pub(crate) fn commit(&self, branch: &str, message: &str) -> Result<String> {
        let sealed = self.update_branch(branch, || {
            let (mut state, dot) = self.read_branch(branch)?;
            state.token += 1;
            Ok((state, dot))
        })?;
        let mut id = String::new();
        self.update_branch(branch, || {
            let (tree, Branch { head, token }, dot) = self.working_tree(branch)?;
            let commit = to_vec(&Commit {
                parent: head,
                message: message.into(),
                tree,
            })?;
            id = hex::encode(Sha256::digest(&commit));
            let key = self.path(&["commits", &id]).key()?;
            self.db.put(&key, &commit, &WriteOptions::default())?;
            let head = Some(id.clone());
            Ok((Branch { head, token }, dot))
        })?;
        let staged = self.path(&["staged", branch]);
        let open = staged.number(sealed.token).key()?;
        self.delete_below(&staged, |key| *key < open)?;
        Ok(id)
    }

    /// Lists staged changes before reading the head, because a commit moves them in that direction.
    fn working_tree(&self, branch: &str) -> Result<(Tree, Branch, Dot)> {
        let mut entries = BTreeSet::new();
        for change in self.db.list(self.path(&["staged", branch]).as_str())? {
            entries.extend(from_slice::<Tree>(&change?.value)?);
        }
        let (state, dot) = self.read_branch(branch)?;
        if let Some(head) = &state.head {
            entries.extend(self.read_commit(head)?.tree);
        }
        let mut tree = Tree::new();
        // In ascending order, so each path keeps its greatest entry.
        tree.extend(entries);
        Ok((tree, state, dot))
    }

    fn read_branch(&self, name: &str) -> Result<(Branch, Dot)> {
        let key = self.path(&["branches", name]).key()?;
        let value = self
            .db
            .get(&key, &ReadOptions::default())?
            .ok_or(format!("no branch {name}"))?;
        Ok((from_slice(&value.bytes)?, value.dot.parse()?))
    }

    /// Repeats a compare-and-swap until it succeeds.
    fn update_branch(
        &self,
        name: &str,
        mut next: impl FnMut() -> Result<(Branch, Dot)>,
    ) -> Result<Branch> {
        let key = self.path(&["branches", name]).key()?;
        for _ in 0..MAX_ATTEMPTS {
            let (state, dot) = next()?;
            let options = WriteOptions {
                condition: Some(Condition::IfMatch(dot)),
                ..WriteOptions::default()
            };
            match self.db.put(&key, &to_vec(&state)?, &options) {
                Ok(_) => return Ok(state),
                Err(error) if error.code() == Some(Code::ConditionFailed) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Err(CONTENDED.into())
    }

    fn insert(&self, path: &[&str], value: &[u8]) -> Result<()> {
        let options = WriteOptions {
            condition: Some(Condition::IfAbsent),
            ..WriteOptions::default()
        };
        self.db.put(&self.path(path).key()?, value, &options)?;
        Ok(())
    }

    fn delete_below(&self, path: &KeyBuilder, selected: impl Fn(&Key) -> bool) -> Result<()> {
        for key in self.db.keys(path.as_str(), &ReadOptions::default())? {
            let key = key?;
            if selected(&key) {
                self.db.delete(&key, &WriteOptions::default())?;
            }
        }
        Ok(())
    }

    pub(crate) fn instance(db: &Database, id: &str) -> Self {
        Self {
            db: db.clone(),
            id: id.into(),
        }
    }

    fn path(&self, segments: &[&str]) -> KeyBuilder {
        let root = KeyBuilder::new("instances").segment(&self.id);
        segments.iter().fold(root, |path, next| path.segment(next))
    }
}

fn link(name: &str) -> Result<Key> {
    Ok(KeyBuilder::new("repos").folded(name).key()?)
}

fn deleted(id: &str) -> KeyBuilder {
    KeyBuilder::new("deleted").segment(id)
}

fn exists(db: &Database, path: &KeyBuilder) -> Result<bool> {
    Ok(db.get(&path.key()?, &ReadOptions::default())?.is_some())
}

fn main() -> Result<()> {
    let client = Client::new(std::env::args().skip(1))?.with_retries(Duration::from_secs(30));
    let db = client.database(&"default".parse()?);
    let repo = match Repository::open(&db, "lake")? {
        Some(repo) => repo,
        None => Repository::create(&db, "lake")?,
    };
    repo.stage("main", "sales.csv", Some("s3://lake/1"))?;
    repo.create_tag("v1", &repo.commit("main", "Add sales")?)?;
    repo.stage("main", "sales.csv", Some("s3://lake/2"))?;
    println!("v1: {:?}", repo.read_tag("v1")?.tree);
    println!("main: {:?}", repo.get("main", "sales.csv")?);
    Repository::delete(&db, "lake")
}
