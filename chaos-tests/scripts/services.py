"""Services of AWS as moto has them. It says first how they are called, and then, for each line that it is asked,
what boto3 finds there.
"""

import json
import sys

import boto3
import requests
from moto.server import ThreadedMotoServer
from moto.sts.models import STSBackend

# Not that of the node's configuration.
REGION = "eu-west-1"

# Sessions of roles last seconds instead of an hour, and are noted.
sessions = []
assume = STSBackend.assume_role_with_web_identity


def assume_briefly(backend, **arguments):
    sessions.append(assume(backend, **arguments | {"duration": 4}))
    return sessions[-1]


STSBackend.assume_role_with_web_identity = assume_briefly
server = ThreadedMotoServer(ip_address="127.0.0.1", port=0, verbose=False)
server.start()
host, port = server.get_host_and_port()
endpoint = f"http://{host}:{port}"


def client(service, key="setup", secret="setup"):
    keys = {"aws_access_key_id": key, "aws_secret_access_key": secret}
    return boto3.client(service, region_name=REGION, endpoint_url=endpoint, **keys)


iam = client("iam")
iam.create_user(UserName="posthorn")
key = iam.create_access_key(UserName="posthorn")["AccessKey"]
allowed = ["sqs:*", "sns:*", "dynamodb:*", "states:*", "events:*", "kinesis:*"]
statement = {"Effect": "Allow", "Action": allowed, "Resource": "*"}
policy = json.dumps({"Version": "2012-10-17", "Statement": [statement]})
iam.put_user_policy(UserName="posthorn", PolicyName="all", PolicyDocument=policy)
trust = {"Effect": "Allow", "Principal": {"Federated": "cluster"}, "Action": "sts:AssumeRoleWithWebIdentity"}
iam.create_role(RoleName="node", AssumeRolePolicyDocument=json.dumps({"Version": "2012-10-17", "Statement": [trust]}))
keys = (key["AccessKeyId"], key["SecretAccessKey"])

sqs, dynamodb, states = (client(service, *keys) for service in ("sqs", "dynamodb", "stepfunctions"))
queues = {name: sqs.create_queue(QueueName=name)["QueueUrl"] for name in ("jobs", "events", "news")}
arn = "arn:aws:sqs:{}:123456789012:{}".format
topic = client("sns").create_topic(Name="news")["TopicArn"]
client("sns").subscribe(TopicArn=topic, Protocol="sqs", Endpoint=arn(REGION, "news"))
dynamodb.create_table(
    TableName="names",
    KeySchema=[{"AttributeName": "name", "KeyType": "HASH"}],
    AttributeDefinitions=[{"AttributeName": "name", "AttributeType": "S"}],
    BillingMode="PAY_PER_REQUEST",
)
machine = states.create_state_machine(
    name="order",
    definition='{"StartAt": "done", "States": {"done": {"Type": "Succeed"}}}',
    roleArn="arn:aws:iam::123456789012:role/order",
)["stateMachineArn"]
events = client("events")
events.put_rule(Name="all", EventPattern='{"source": ["chat"]}')
events.put_targets(Rule="all", Targets=[{"Id": "queue", "Arn": arn(REGION, "events")}])
client("kinesis").create_stream(StreamName="clicks", ShardCount=1)


def guard(calls):
    """After so many calls, each must be signed and allowed."""
    return requests.post(f"{endpoint}/moto-api/reset-auth", data=calls, timeout=10).status_code


def messages(queue):
    found = sqs.receive_message(QueueUrl=queues[queue], MessageAttributeNames=["All"])
    for message in found.get("Messages", []):
        sqs.delete_message(QueueUrl=queues[queue], ReceiptHandle=message["ReceiptHandle"])
        attributes = message.get("MessageAttributes", {})
        yield {
            "body": message["Body"],
            "attributes": {name: value["StringValue"] for name, value in attributes.items()},
        }


def records(stream):
    kinesis = client("kinesis", *keys)
    shard = {"StreamName": stream, "ShardId": "shardId-000000000000"}
    iterator = kinesis.get_shard_iterator(**shard, ShardIteratorType="TRIM_HORIZON")
    found = kinesis.get_records(ShardIterator=iterator["ShardIterator"])["Records"]
    return [record["Data"].decode() for record in found]


questions = {
    "guard": guard,
    "sessions": lambda _: [session.access_key_id for session in sessions],
    "messages": lambda queue: list(messages(queue)),
    "items": lambda table: dynamodb.scan(TableName=table)["Items"],
    "input": lambda execution: states.describe_execution(executionArn=execution)["input"],
    "records": records,
}
said = {"endpoint": endpoint, "key": keys[0], "secret": keys[1], "machine": machine, "topic": topic}
print(json.dumps(said | {"region": REGION, "jobs": queues["jobs"]}), flush=True)
for line in sys.stdin:
    question, argument = line.split()
    print(json.dumps(questions[question](argument)), flush=True)
