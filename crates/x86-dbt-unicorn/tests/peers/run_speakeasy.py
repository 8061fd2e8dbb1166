"""Runs a Windows program in Speakeasy, and prints the report of its runs."""

import json
import random
import sys

from speakeasy import Speakeasy

random.seed(1)
speakeasy = Speakeasy()
speakeasy.run_module(speakeasy.load_module(sys.argv[1]))
print(json.dumps(json.loads(speakeasy.get_json_report())["runs"], indent=1))
