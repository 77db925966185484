# Scrape targets for single-node regions.
- targets: [us-east-1:8101]
  labels: {region: us-east}
- targets: [eu-west-1:8101]
  labels: {region: eu-west}
- targets: [ap-south-1:8101]
  labels: {region: ap-south}
