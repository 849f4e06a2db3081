"""Submits a job by `sinew.v1.Jobs`, waits for its end and prints the results: python jobs_submit.py HOST:PORT JOB FILE

Each line of FILE is a task. If the connection breaks, the same call goes on where it stopped.
"""

import sys

import grpc
from sinew import jobs_pb2 as jobs
from sinew import jobs_pb2_grpc

endpoint, name, path = sys.argv[1:]


def pieces():
    """What the job is to be like, then its tasks."""
    yield jobs.SubmitRequest(job=jobs.Definition(name=name, pause_ms=100))
    with open(path, "rb") as lines:
        for line in lines:
            yield jobs.SubmitRequest(tasks=[jobs.NewTask(payload=line.strip())])


with grpc.insecure_channel(endpoint) as channel:
    stub = jobs_pb2_grpc.JobsStub(channel)
    print("submitted", stub.Submit(pieces()).tasks, file=sys.stderr)
    end = stub.Progress(jobs.ProgressRequest(job=name, wait=True))
    for told in stub.Results(jobs.ResultsRequest(job=name)):
        print(told.result.decode())
    sys.exit(1 if end.failed else 0)
