# actionlint 1.7 does not know GitHub's syntax for a workflow of the same repository, which zizmor asks for.
paths:
  .github/workflows/release.yml:
    ignore: ['reusable workflow call "\$/']
