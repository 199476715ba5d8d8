# Generated from the code: UPDATE=1 .ci/test deploy reloaded_sections
sections:
  - account
  - api_files
  - api_keys
  - apis
  - aws
  - default_api
  - deployed_apis
  - domain_names
  - principals
  - usage_plans
