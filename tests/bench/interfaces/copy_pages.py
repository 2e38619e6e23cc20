"""A baseline for the CLI: copies all pages of the list at the given path to stdout."""

import sys

from endpoint import pages
from stopwatch import stopwatch

if __name__ == "__main__":
    with stopwatch():
        sys.stdout.buffer.writelines(pages(sys.argv[1]))
