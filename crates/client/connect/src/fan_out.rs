//! Concurrent requests to several endpoints.

use tokio::task::JoinSet;

/// Sends a request to all endpoints concurrently, and returns the results in the order of the endpoints.
pub async fn for_each<T, F>(endpoints: &[String], send: impl Fn(String) -> F) -> Vec<T>
where
    T: 'static,
    F: Future<Output = T> + 'static,
{
    let tasks = tokio::task::LocalSet::new();
    tasks
        .run_until(async {
            let mut running = JoinSet::new();
            for (position, endpoint) in endpoints.iter().enumerate() {
                let request = send(endpoint.clone());
                running.spawn_local(async move { (position, request.await) });
            }
            let mut results = running.join_all().await;
            results.sort_by_key(|(position, _)| *position);
            results.into_iter().map(|(_, result)| result).collect()
        })
        .await
}
