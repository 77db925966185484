"""Replaces moto, so that the tests of s3fs run against AWS_ENDPOINT_URL. Also a pytest plugin."""

import os
import sys
from unittest import mock

import boto3
import pytest

ENDPOINT = os.environ["AWS_ENDPOINT_URL"]
S3 = boto3.Session().client("s3")


def delete_buckets():
    for bucket in S3.list_buckets()["Buckets"]:
        name = bucket["Name"]
        for page in S3.get_paginator("list_object_versions").paginate(Bucket=name):
            versions = page.get("Versions", []) + page.get("DeleteMarkers", [])
            objects = [{"Key": found["Key"], "VersionId": found["VersionId"]} for found in versions]
            if objects:
                S3.delete_objects(Bucket=name, Delete={"Objects": objects})
        S3.delete_bucket(Bucket=name)


# A high version enables the tests that moto is too old for.
__version__ = "999"
sys.modules["moto.moto_server"] = sys.modules["moto.moto_server.threaded_moto_server"] = mock.Mock()


def pytest_collection_finish():
    for name, module in list(sys.modules.items()):
        if name.startswith("s3fs.tests") and hasattr(module, "endpoint_uri"):
            module.endpoint_uri = ENDPOINT + "/"


@pytest.fixture(autouse=True, scope="class")
def empty_store():
    """Runs before each test class, and before each test outside a class."""
    delete_buckets()
