"""A lab shares devices and files with its host, so schemathesis must name no device and no program."""

import schemathesis


@schemathesis.hook
def filter_case(_context, case):
    return "/" not in repr(case.body)
