//! The [`Store`] of a real node: a client of the `object_store` crate. It has a thread of its own, so that signatures and
//! TLS never hold up an arbiter.

use super::{Listed, Store, StoreError, StoreFuture, credentials, http::Http, progress::Progress};
use bytes::Bytes;
use futures_util::{
    StreamExt as _,
    future::BoxFuture,
    stream::{self, BoxStream},
};
use highwater_broker::{
    config::{Archive, BucketLocation},
    runtime::Env,
};
use highwater_protocol::types::{display::escape, time_from_ms};
use object_store::{
    ObjectStore, ObjectStoreExt as _, RetryConfig,
    aws::{AmazonS3Builder, Checksum},
    azure::MicrosoftAzureBuilder,
    gcp::GoogleCloudStorageBuilder,
    local::LocalFileSystem,
    path::Path,
    prefix::PrefixStore,
};
use std::{
    error::Error,
    io,
    ops::Range,
    os::unix::fs::DirBuilderExt as _,
    path::PathBuf,
    sync::Arc,
    time::{Duration, SystemTime},
};
use tokio::sync::{mpsc, oneshot};

const RETRIES_MAX: usize = 3;
const RETRY_TIMEOUT: Duration = Duration::from_secs(5);
const PAGE_OBJECTS: usize = 1_000;
/// The length to which an error is cut. It may hold the body of a response.
const ERROR_CHARS_MAX: usize = 400;

struct Remote {
    store: Arc<dyn ObjectStore>,
    directory: Option<PathBuf>,
    /// The thread ends when this is dropped.
    jobs: mpsc::UnboundedSender<BoxFuture<'static, ()>>,
}

/// Opens the store that a config names, without contacting it; `None` if it names none.
///
/// # Errors
/// Describes what is wrong with the config, or with the files and the credentials that it refers to.
pub fn open(config: &Archive, env: &Env) -> Result<Option<Arc<dyn Store>>, String> {
    let Some(location) = config.location().map_err(|(_, problem)| problem)? else { return Ok(None) };
    let store = build(config, location)?;
    let directory = match location {
        BucketLocation::Directory(path) => std::fs::canonicalize(path).ok(),
        _ => None,
    };

    let (jobs, mut inbox) = mpsc::unbounded_channel::<BoxFuture<'static, ()>>();
    let thread_env = env.clone();
    let serve = async move {
        while let Some(job) = inbox.recv().await {
            thread_env.spawn(job);
        }
    };
    env.spawn_socket_thread("highwater-archive", || Box::pin(serve)).map_err(|error| error.to_string())?;
    Ok(Some(Arc::new(Remote { store, directory, jobs })))
}

fn build(config: &Archive, location: BucketLocation<'_>) -> Result<Arc<dyn ObjectStore>, String> {
    fn below(store: object_store::Result<impl ObjectStore>, prefix: &str) -> Result<Arc<dyn ObjectStore>, String> {
        let store: Arc<dyn ObjectStore> = Arc::new(store.map_err(|error| describe(&error))?);
        Ok(Arc::new(PrefixStore::new(store, prefix)))
    }
    let variables = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
    let retry = RetryConfig { max_retries: RETRIES_MAX, retry_timeout: RETRY_TIMEOUT, ..RetryConfig::default() };
    let http = || Http::new(config.ca.as_deref());

    match location {
        BucketLocation::Directory(path) => {
            // Manifests hold the verifiers of passwords.
            let created = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(path);
            created.map_err(|error| format!("failed to create the directory {path}: {error}"))?;
            below(LocalFileSystem::new_with_prefix(path).map(|it| it.with_fsync(true).with_automatic_cleanup(true)), "")
        }
        BucketLocation::S3 { bucket, prefix } => {
            let builder = credentials::for_s3(s3_builder(config, bucket, &variables), config, &variables)?;
            below(builder.with_retry(retry).with_http_connector(http()?).build(), prefix)
        }
        BucketLocation::Google { bucket, prefix } => {
            let mut builder = credentials::for_google(GoogleCloudStorageBuilder::new(), config, &variables)?;
            builder = config.endpoint.iter().fold(builder, |builder, url| builder.with_base_url(url));
            below(builder.with_bucket_name(bucket).with_retry(retry).with_http_connector(http()?).build(), prefix)
        }
        BucketLocation::Azure { account, container, prefix } => {
            let mut builder = credentials::for_azure(MicrosoftAzureBuilder::new(), config, &variables)?;
            builder = builder.with_account(account).with_container_name(container);
            builder = config.endpoint.iter().cloned().fold(builder, MicrosoftAzureBuilder::with_endpoint);
            below(builder.with_retry(retry).with_http_connector(http()?).build(), prefix)
        }
    }
}

fn s3_builder(config: &Archive, bucket: &str, variables: credentials::Variables<'_>) -> AmazonS3Builder {
    // The client adds the bucket's name to the provider's host, but not to another one.
    let endpoint = config.endpoint.as_ref().map(|url| {
        let prefix = format!("://{bucket}.");
        if config.virtual_hosted && !url.contains(&prefix) { url.replacen("://", &prefix, 1) } else { url.clone() }
    });
    let region = config.region.clone().or_else(|| ["AWS_REGION", "AWS_DEFAULT_REGION"].into_iter().find_map(variables));
    let checksum = config.checksums.unwrap_or(endpoint.is_none()).then_some(Checksum::SHA256);

    let mut builder = AmazonS3Builder::new().with_bucket_name(bucket).with_disable_bulk_delete(true);
    builder = builder.with_virtual_hosted_style_request(config.virtual_hosted);
    builder = endpoint.into_iter().fold(builder, AmazonS3Builder::with_endpoint);
    builder = region.into_iter().fold(builder, AmazonS3Builder::with_region);
    builder = checksum.into_iter().fold(builder, AmazonS3Builder::with_checksum_algorithm);
    config.kms_key.iter().fold(builder, AmazonS3Builder::with_sse_kms_encryption)
}

/// Whether the body of a response with the status 404 has the error code for a missing bucket.
fn lacks_bucket(body: &str) -> bool {
    ["<Code>NoSuchBucket<", "<Code>ContainerNotFound<"].iter().any(|code| body.contains(code))
}

/// Describes an error, with its root cause if the message lacks that.
fn describe(error: &(dyn Error + 'static)) -> String {
    let text: String = error.to_string().chars().take(ERROR_CHARS_MAX).collect();
    let root = std::iter::successors(error.source(), |error| (*error).source()).last().map(ToString::to_string);
    let root = root.filter(|root| root.len() < ERROR_CHARS_MAX && !text.contains(root));
    let text = root.map_or(text.clone(), |root| format!("{text}: {root}"));
    escape(&text.split_whitespace().collect::<Vec<_>>().join(" ")).into_owned()
}

fn failed(error: impl Error + 'static) -> StoreError {
    StoreError::Failed(describe(&error))
}

impl Remote {
    /// Runs a request on the store's thread, until it ends or the returned future is dropped.
    fn run<T: Send + 'static>(
        &self,
        request: impl Future<Output = Result<T, StoreError>> + Send + 'static,
    ) -> StoreFuture<T> {
        let request = Progress::current().scope(request);
        let (mut sender, response) = oneshot::channel();
        let _ = self.jobs.send(Box::pin(async move {
            tokio::select! {
                result = request => drop(sender.send(result)),
                () = sender.closed() => {}
            }
        }));
        Box::pin(async { response.await.unwrap_or_else(|_| Err(StoreError::Failed("the request was aborted".into()))) })
    }
}

impl Store for Remote {
    fn put(&self, name: &str, parts: Vec<Bytes>) -> StoreFuture<()> {
        let (store, path) = (self.store.clone(), Path::from(name));
        self.run(async move { store.put(&path, parts.into_iter().collect()).await.map(drop).map_err(failed) })
    }

    fn get(&self, name: &str, range: Range<u64>) -> StoreFuture<Bytes> {
        let (store, path) = (self.store.clone(), Path::from(name));
        self.run(async move {
            match store.get_range(&path, range.clone()).await {
                Ok(bytes) if bytes.len() as u64 == range.end - range.start => Ok(bytes),
                Ok(_) => Err(StoreError::Truncated),
                Err(object_store::Error::NotFound { source, .. }) if !lacks_bucket(&source.to_string()) => {
                    Err(StoreError::Missing)
                }
                Err(_) if store.head(&path).await.is_ok_and(|it| it.size < range.end) => Err(StoreError::Truncated),
                Err(error) => Err(failed(error)),
            }
        })
    }

    fn list(&self, folder: &str) -> BoxStream<'static, Result<Vec<Listed>, StoreError>> {
        let (store, path) = (self.store.clone(), Path::from(folder));
        let (sender, mut pages) = mpsc::channel(1);
        let listing = self.run(async move {
            let mut pages = store.list(Some(&path)).chunks(PAGE_OBJECTS);
            while let Some(page) = pages.next().await {
                let page = page.into_iter().map(|it| it.map(|it| Listed { name: it.location.into(), bytes: it.size }));
                let _ = sender.send(Ok(page.collect::<Result<_, _>>().map_err(failed)?)).await;
            }
            Ok(Vec::new())
        });
        // The last item tells a complete listing from one that was cut short.
        stream::poll_fn(move |context| pages.poll_recv(context)).chain(stream::once(listing)).boxed()
    }

    fn folders(&self) -> StoreFuture<Vec<String>> {
        let store = self.store.clone();
        self.run(async move {
            let listed = store.list_with_delimiter(None).await.map_err(failed)?;
            Ok(listed.common_prefixes.into_iter().map(String::from).collect())
        })
    }

    fn delete(&self, name: &str) -> StoreFuture<()> {
        let (store, path) = (self.store.clone(), Path::from(name));
        self.run(async move {
            match store.delete(&path).await {
                Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
                Err(error) => Err(failed(error)),
            }
        })
    }

    fn delete_partial_writes(&self, folder: &str, before_ms: u64) -> StoreFuture<()> {
        let Some(directory) = &self.directory else { return Box::pin(async { Ok(()) }) };
        let (folder, before) = (directory.join(folder), time_from_ms(i64::try_from(before_ms).unwrap_or(0)));
        // Another node may be deleting the same files, and the next sweep tries again.
        self.run(async move {
            let _ = Env::real().compute(move || delete_staged_files(&folder, before)).await;
            Ok(())
        })
    }
}

/// Deletes the files that `LocalFileSystem` has written and not renamed. It leaves them out of listings.
fn delete_staged_files(folder: &std::path::Path, before: SystemTime) -> io::Result<()> {
    for entry in std::fs::read_dir(folder)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            delete_staged_files(&entry.path(), before)?;
        } else if entry.file_name().to_string_lossy().contains('#') && entry.metadata()?.modified()? < before {
            std::fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::TryStreamExt as _;

    #[test]
    fn s3_options_reach_the_client() {
        let value = |config: &Archive, key: &str| {
            let variables = |name: &str| (name == "AWS_REGION").then(|| "eu-west-1".into());
            s3_builder(config, "logs", &variables).get_config_value(&key.parse().unwrap()).unwrap_or_default()
        };
        let keys = ["region", "checksum_algorithm", "virtual_hosted_style_request", "endpoint", "aws_sse_kms_key_id"];
        let mut config = Archive::default();
        assert_eq!(keys.map(|key| value(&config, key)), ["eu-west-1", "sha256", "false", "", ""]);

        (config.region, config.virtual_hosted, config.kms_key) = (Some("own".into()), true, Some("alias/a".into()));
        for endpoint in ["http://localhost:9", "http://logs.localhost:9"] {
            config.endpoint = Some(endpoint.into());
            assert_eq!(keys.map(|key| value(&config, key)), ["own", "", "true", "http://logs.localhost:9", "alias/a"]);
        }
    }

    #[tokio::test]
    async fn directory_store_tells_missing_from_truncated_objects_and_deletes_partial_writes() {
        let directory = tempfile::tempdir().unwrap();
        let mut config = Archive::default();
        config.url = Some(directory.path().display().to_string());
        let store = open(&config, &Env::real()).unwrap().unwrap();

        store.put("a/b/c", vec!["abc".into(), "def".into()]).await.unwrap();
        assert_eq!(store.get("a/b/c", 2..4).await.unwrap(), "cd");
        assert_eq!(store.get("a/b/c", 4..9).await, Err(StoreError::Truncated));
        assert_eq!(store.get("a/b/c", 7..9).await, Err(StoreError::Truncated));
        assert_eq!(store.get("a/b/d", 0..1).await, Err(StoreError::Missing));
        assert_eq!(store.list("a").try_concat().await.unwrap(), [Listed { name: "a/b/c".into(), bytes: 6 }]);
        assert_eq!(store.folders().await.unwrap(), ["a"]);

        let staged = directory.path().join("a/b/d#1");
        std::fs::write(&staged, "half").unwrap();
        store.delete_partial_writes("a", 0).await.unwrap();
        assert!(staged.exists(), "the write may still be running");
        store.delete_partial_writes("a", Env::real().now_ms() + 1_000).await.unwrap();
        for _ in 0..2 {
            store.delete("a/b/c").await.unwrap();
        }
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0);
    }
}
