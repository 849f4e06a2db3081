"""A worker of `sinew.v1.Jobs` in Python: python jobs_worker.py HOST:PORT,... JOB

Its stubs are made from `proto/` by grpcio-tools. Other members are tried when one is gone; runs whose report
was not answered are named and reported again, so they do not run twice.
"""

import queue
import sys
import time

import grpc
from sinew import jobs_pb2 as jobs
from sinew import jobs_pb2_grpc


def work(payload):
    """The task: count words."""
    return str(len(payload.split())).encode()


def serve(endpoint, job, unanswered):
    """Works until there is nothing more to do, and says why."""
    out = queue.Queue()

    def say(**message):
        out.put(jobs.WorkRequest(**message))

    say(hello=jobs.Hello(job=job, held=[jobs.Run(task=task, token=token) for task, token in unanswered]))
    for report in unanswered.values():
        say(**report)
    say(ready=jobs.Ready(more=4))
    with grpc.insecure_channel(endpoint) as channel:
        for told in jobs_pb2_grpc.JobsStub(channel).Work(iter(out.get, None)):
            if told.HasField("task"):
                run = told.task.run
                try:
                    report = dict(done=jobs.Done(run=run, result=work(told.task.payload)))
                except Exception as error:  # whatever the task does, the worker goes on
                    report = dict(failed=jobs.Failed(run=run, error=str(error)))
                unanswered[run.task, run.token] = report
                say(**report)
                say(ready=jobs.Ready(more=1))
            if told.HasField("outcome"):
                unanswered.pop((told.outcome.run.task, told.outcome.run.token), None)
            if told.HasField("ended"):
                return told.ended


if __name__ == "__main__":
    endpoints, unanswered, ended = sys.argv[1].split(","), {}, None
    while not ended:
        try:
            ended = serve(endpoints[0], sys.argv[2], unanswered)
        except grpc.RpcError as error:
            if error.code().name not in ("UNAVAILABLE", "DEADLINE_EXCEEDED", "CANCELLED", "UNKNOWN", "INTERNAL"):
                sys.exit(error.details())
            time.sleep(0.2)
        endpoints.append(endpoints.pop(0))
    print(ended)
